//! The steps that all commands that change plugins share: build the request from the command
//! line, then follow the operation that the leader starts. [`super::summary`] words the result.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::evidence;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::Level;
use kctl_protocol::operation::{Phase, StepKind};
use kctl_protocol::proto::v1::{
    InstallRequest, OperationAccepted, OperationView, Probe, RolloutPolicy, Target,
};
use kctl_protocol::time::millis;

use super::summary::{Wording, describe_operations, indent_note};
use crate::cli::{AcceptArg, FlowArgs, RolloutArgs, TargetArgs, WatchLimitArgs, value_name};
use crate::command_context::CommandContext;
use crate::commands::operation;
use crate::fail::{CliError, Outcome};
use crate::output::{adapt_suggestions, note};
use crate::progress::{self, verdict};
use crate::query::all_nodes;

/// The target nodes and the group. A change without a target is an error, so that nothing changes
/// everywhere by accident.
pub fn parse_target(args: &TargetArgs, example: &str) -> Outcome<(Target, String)> {
    // An empty name stands for the default group.
    let group = args.group.clone().unwrap_or_default();
    let names_nodes = !args.nodes.is_empty();
    let names_only_group = args.group.is_some() && !names_nodes;
    let all_nodes = args.all_nodes || args.local || names_only_group;
    let has_no_target = !all_nodes && !names_nodes;
    let has_two_targets = all_nodes && names_nodes;
    if has_no_target || has_two_targets {
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "a change needs one target: --all-nodes, --group GROUP or --node NODE; \
             without a cluster, --local",
            format!("for example: {example}"),
        ));
    }

    let target = Target {
        all_nodes,
        nodes: args.nodes.clone(),
    };
    Ok((target, group))
}

/// The name of a request's group. A request may leave the default group out.
pub fn group_name(group: &str) -> &str {
    if group.is_empty() { "default" } else { group }
}

/// Builds the rollout policy from the command line.
///
/// # Errors
/// `FEATURE_LEVEL` for options that an older leader would ignore.
pub(crate) async fn build_policy(
    ctx: &CommandContext,
    args: &RolloutArgs,
) -> Result<RolloutPolicy, Fault> {
    if !args.probes.probe.is_empty() {
        ctx.client.require_level(Level::THREE, "--probe").await?;
    }
    if args.accept.contains(&AcceptArg::Rehearsal) {
        ctx.client
            .require_level(Level::SIX, "--accept rehearsal")
            .await?;
    } else if args.accept.contains(&AcceptArg::Open) {
        ctx.client
            .require_level(Level::FIVE, "--accept open")
            .await?;
    } else if !args.accept.is_empty() {
        ctx.client.require_level(Level::FOUR, "--accept").await?;
    }

    let probe = |request: &String| Probe {
        request: request.clone(),
        host: args.probes.probe_host.clone().unwrap_or_default(),
        headers: args.probes.probe_header.clone(),
        status: args.probes.probe_status.unwrap_or_default(),
    };
    // Zero and the empty string mean that an option was not given, so the leader's default applies.
    Ok(RolloutPolicy {
        no_traffic_check: args.watch.no_traffic_check,
        max_watch_ms: read_max_watch(ctx, args.watch.limit).await?,
        accept: args
            .accept
            .iter()
            .map(|effect| value_name(Some(*effect)))
            .collect(),
        probes: args.probes.probe.iter().map(probe).collect(),
        canary: args.canary.clone().unwrap_or_default(),
        waves: args.waves.clone(),
        max_parallel: args.max_parallel.clone().unwrap_or_default(),
        max_failures: args.max_failures,
        preflight: value_name(args.preflight),
        node_deadline_ms: args.node_deadline.map_or(0, millis),
        bake_ms: args.bake.map_or(0, millis),
        progress_deadline_ms: args.progress_deadline.map_or(0, millis),
        pause_after: args.pause_after.clone(),
        on_failure: value_name(args.on_failure),
    })
}

/// Returns `--max-watch` in milliseconds.
///
/// # Errors
/// `FEATURE_LEVEL` if an older leader would ignore the option.
pub(crate) async fn read_max_watch(
    ctx: &CommandContext,
    args: WatchLimitArgs,
) -> Result<Option<u64>, Fault> {
    if args.max_watch_ms.is_some() {
        ctx.client.require_level(Level::SIX, "--max-watch").await?;
    }

    Ok(args.max_watch_ms)
}

/// Validates `--request-id`, or generates an id. The leader recognises a retry by it.
pub fn choose_request_id(given: &Option<String>) -> Outcome<String> {
    match given {
        // The id becomes that of the operation, and the leader serves operations in the order of
        // their ids. A version 7 UUID sorts by time, so older operations get a node first.
        None => Ok(uuid::Uuid::now_v7().to_string()),
        Some(id) => match uuid::Uuid::parse_str(id) {
            Ok(id) => Ok(id.to_string()),
            Err(_) => Err(CliError::usage(
                Code::INVALID_REQUEST_ID,
                format!("{id:?} is not a UUID"),
                "leave --request-id out",
            )),
        },
    }
}

/// What every install takes from the command line. It has no plugin, target or policy yet.
pub fn build_install_request(group: &str, flow: &FlowArgs) -> Outcome<InstallRequest> {
    Ok(InstallRequest {
        request_id: choose_request_id(&flow.request_id)?,
        group: group.to_owned(),
        reason: flow.reason.clone(),
        dry_run: flow.dry_run,
        ..InstallRequest::default()
    })
}

/// Ends a command: prints the plan of a dry run, the id with `--detach`, or follows the operation
/// to its end.
///
/// `name` is the output for `-o name`.
pub(crate) async fn finish(
    ctx: &CommandContext,
    accepted: OperationAccepted,
    flow: &FlowArgs,
    name: &str,
    wording: Wording,
) -> Outcome {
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
            operation::describe(&ctx.printer, view) + &indent_note(&accepted.note)
        });
    }
    if flow.detach {
        return ctx
            .printer
            .print_value(&view, &view.id, || format!("{}\n", view.id));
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
pub(crate) async fn follow_rollback(
    ctx: &CommandContext,
    operation: &OperationView,
    flow: &FlowArgs,
    name: &str,
    describe_success: impl Fn(&OperationView) -> String,
) -> Outcome {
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
    let is_rolled_back_install = evidence::describe_rollback(view).is_some();
    view.phase == Phase::Aborted || is_undone_removal || is_rolled_back_install
}

/// Warns about the nodes that successful operations changed: checks that kctl could not run there,
/// growing memory, and problems that may keep Kong's next start from loading the plugins.
/// After any operation, it names a declarative file that the way back has edited, or would edit.
pub(crate) async fn warn_of_node_conditions(ctx: &CommandContext, operations: &[OperationView]) {
    const CODES: [Code; 9] = [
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
            let is_about_success = CODES.contains(&code) && changed_nodes.contains(&node.id);
            if !is_about_success && code != Code::DECLARATIVE_CONFIG_REVERTED {
                continue;
            }
            nodes_by_warning
                .entry(&condition.message)
                .or_default()
                .push(&node.id);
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
