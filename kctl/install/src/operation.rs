//! Follows the operations that the leader has started for a command, and ends that command.
//! [`summary`] words the result.

use std::collections::{BTreeMap, BTreeSet};

use kctl_client::options::FlowArgs;
use kctl_client::output::{adapt_suggestions, print_started};
use kctl_client::progress::description::describe;
use kctl_client::progress::{self, verdict};
use kctl_client::query::all_nodes;
use kctl_client::{CommandContext, CommandOutcome, note};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::evidence;
use kctl_protocol::operation::{Phase, StepKind};
use kctl_protocol::proto::v1::{OperationAccepted, OperationView};

use crate::summary::{Wording, describe_operations, indent_note};

/// Ends a command: prints the plan of a dry run, the id with `--detach`, or follows the operation
/// to its end.
///
/// `name` is the output for `-o name`.
pub async fn finish(
    ctx: &CommandContext,
    accepted: OperationAccepted,
    flow: &FlowArgs,
    name: &str,
    wording: Wording,
) -> CommandOutcome {
    progress::show_remarks(flow.progress, std::slice::from_ref(&accepted));
    let Some(view) = &accepted.operation else {
        return ctx
            .printer
            .print_value(&serde_json::json!({"started": false}), name, || {
                wording.unchanged
            });
    };
    if flow.dry_run {
        return ctx.printer.print_value(&plan_to_json(&accepted), name, || {
            describe(&ctx.printer, view) + &indent_note(&accepted.note)
        });
    }
    if flow.detach {
        return print_started(&ctx.printer, view, view);
    }

    let view = progress::follow(
        &ctx.client,
        view,
        flow.progress,
        flow.timeout,
        progress::is_done,
    )
    .await?;
    let views = std::slice::from_ref(&view);
    warn_of_node_conditions(ctx, views).await;
    // Scripts also get a failed operation.
    let text = describe_operations(ctx, views, std::slice::from_ref(&accepted), wording).await;
    ctx.printer.print_value(&view, name, || text)?;
    verdict::ensure_succeeded(&ctx.client, &view)
}

/// Serializes a planned operation, with its warnings and the preview of a removal as more fields.
pub fn plan_to_json(plan: &OperationAccepted) -> serde_json::Value {
    let mut operation = serde_json::to_value(&plan.operation).unwrap_or_default();
    if let Some(fields) = operation.as_object_mut() {
        let warnings = plan.warnings.iter().map(|text| adapt_suggestions(text));
        fields.insert("warnings".into(), warnings.collect());
        if !plan.log_note.is_empty() {
            fields.insert("log_note".into(), adapt_suggestions(&plan.log_note).into());
        }
        if let Some(preview) = &plan.preview {
            fields.insert("preview".into(), serde_json::json!(preview));
        }
    }
    operation
}

/// Follows a rollback that the user wants. The command succeeds if everything is as before the
/// operation.
pub async fn follow_rollback(
    ctx: &CommandContext,
    operation: &OperationView,
    flow: &FlowArgs,
    name: &str,
    describe_success: impl Fn(&OperationView) -> String,
) -> CommandOutcome {
    let view = progress::follow(
        &ctx.client,
        operation,
        flow.progress,
        flow.timeout,
        OperationView::has_ended,
    )
    .await?;
    if is_fully_restored(&view) {
        return ctx
            .printer
            .print_value(&view, name, || describe_success(&view));
    }
    // Scripts get the operation before the error. The text for people stays empty.
    if !ctx.printer.is_table() {
        ctx.printer.print_value(&view, name, String::new)?;
    }
    verdict::ensure_succeeded(&ctx.client, &view)
}

/// Whether an ended operation has left everything as it was before.
fn is_fully_restored(view: &OperationView) -> bool {
    // `refused` has the plugin's configurations that Kong would not take back.
    if !view.refused.is_empty() {
        return false;
    }
    let is_undone_removal = view.phase == Phase::Compensated;
    // Only an install or upgrade that has rolled back completely has this description.
    let is_rolled_back_install = evidence::describe_rollback(view).is_some();
    view.phase == Phase::Aborted || is_undone_removal || is_rolled_back_install
}

/// Prints the warnings that agents report for the nodes of these operations, if they concern the
/// command.
pub(crate) async fn warn_of_node_conditions(ctx: &CommandContext, operations: &[OperationView]) {
    /// These matter only on a node that now runs the release: checks that could not run, growing
    /// memory, and problems that may keep Kong's next start from loading the plugins.
    const AFTER_SUCCESS: [Code; 9] = [
        Code::PLUGIN_SERVER_MAY_END,
        Code::PLUGIN_SERVER_SHARED,
        Code::MEMORY_GROWS,
        Code::NO_PREFLIGHT,
        Code::SCRATCH_UNLICENSED,
        Code::START_UNSEEN,
        Code::START_ENVIRONMENT_HIDDEN,
        Code::NODE_ALREADY_BROKEN,
        Code::MIGRATIONS_NOT_OURS,
    ];
    let successful = operations
        .iter()
        .filter(|view| view.phase == Phase::Succeeded);
    // In the `Enable` step, a node loads the release.
    let changed_nodes = list_nodes_of_steps(successful, &[StepKind::Enable]);
    // A dry run with `--rehearse` has no `Enable` step.
    let target_nodes =
        list_nodes_of_steps(operations.iter(), &[StepKind::Preflight, StepKind::Enable]);
    if target_nodes.is_empty() {
        return;
    }

    // An error here must not hide that the install succeeded.
    let nodes = all_nodes(ctx).await.unwrap_or_default();
    let mut nodes_by_warning: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| target_nodes.contains(&node.id)) {
        for condition in &node.conditions {
            let code = Code::parse(&condition.code);
            let follows_success = AFTER_SUCCESS.contains(&code) && changed_nodes.contains(&node.id);
            let is_about_way_back = matches!(
                code,
                Code::DECLARATIVE_CONFIG_REVERTED | Code::RETURN_INCOMPLETE
            );
            if follows_success || is_about_way_back {
                let nodes = nodes_by_warning.entry(&condition.message).or_default();
                nodes.push(&node.id);
            }
        }
    }
    for (message, nodes) in nodes_by_warning {
        note!("▲ {}: {message}", join_names(&nodes));
    }
}

fn list_nodes_of_steps<'a>(
    operations: impl Iterator<Item = &'a OperationView>,
    kinds: &[StepKind],
) -> BTreeSet<&'a String> {
    operations
        .flat_map(|view| &view.steps)
        .filter(|step| kinds.iter().any(|kind| step.name == *kind))
        .flat_map(|step| &step.nodes)
        .map(|result| &result.node)
        .collect()
}

/// Shows the warnings and the progress of operations that have started together, and returns them
/// once they are done.
pub async fn follow_operations(
    ctx: &CommandContext,
    answers: &[OperationAccepted],
    flow: &FlowArgs,
) -> CommandOutcome<Vec<OperationView>> {
    progress::show_remarks(flow.progress, answers);
    let started: Vec<_> = answers
        .iter()
        .filter_map(|answer| answer.operation.clone())
        .collect();
    let operations = progress::follow_all(
        &ctx.client,
        &started,
        flow.progress,
        flow.timeout,
        progress::is_done,
    )
    .await?;
    warn_of_node_conditions(ctx, &operations).await;
    Ok(operations)
}
