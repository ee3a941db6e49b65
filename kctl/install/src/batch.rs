//! Follows a batch and prints its results.
//!
//! A command that names several plugins starts one operation for each. These operations form a
//! batch: they start together and are shown together.

use kctl_client::options::FlowArgs;
use kctl_client::output::print_started;
use kctl_client::progress::description::describe;
use kctl_client::progress::{self, verdict};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::attention::join_names;
use kctl_protocol::preview;
use kctl_protocol::proto::v1::{BatchAccepted, OperationAccepted};
use serde_json::{Value, json};

use crate::operation::{self, follow_operations};
use crate::summary;

/// Makes a batch of the leader's answers, each of which must have started an operation. Also
/// returns the names of their plugins.
pub fn collect_started(operations: Vec<OperationAccepted>) -> (BatchAccepted, Vec<String>) {
    let views: Vec<_> = operations
        .iter()
        .flat_map(|answer| &answer.operation)
        .collect();
    let names = views.iter().map(|view| view.plugins.join(" ")).collect();
    let batch = views
        .first()
        .map(|view| view.batch.clone())
        .unwrap_or_default();
    (BatchAccepted { batch, operations }, names)
}

/// Ends a command: prints the plan of a dry run, prints the number with `--detach`, or follows all
/// operations to their end. Fails if one of them fails.
///
/// `accepted.operations` has the leader's answer for each of `plugins`, in the same order.
pub(crate) async fn finish(
    ctx: &CommandContext,
    accepted: BatchAccepted,
    flow: &FlowArgs,
    plugins: &[String],
    wording: summary::Wording,
) -> CommandOutcome {
    progress::show_remarks(flow.progress, &accepted.operations);
    if flow.dry_run {
        return ctx
            .printer
            .print_value(&plan_to_json(&accepted), &resource_names(plugins), || {
                describe_plan(ctx, &accepted, plugins)
            });
    }
    if flow.detach {
        return print_number(ctx, &accepted);
    }

    let operations = follow_operations(ctx, &accepted.operations, flow).await?;
    let output = json!({"batch": accepted.batch, "operations": operations});
    let text = summary::describe_operations(ctx, &operations, &accepted.operations, wording).await;
    ctx.printer
        .print_value(&output, &resource_names(plugins), || {
            describe_unchanged(&accepted, plugins) + &text
        })?;
    verdict::ensure_all_succeeded(&ctx.client, &operations)
}

fn describe_unchanged(accepted: &BatchAccepted, plugins: &[String]) -> String {
    let answers = plugins.iter().zip(&accepted.operations);
    let unchanged: Vec<_> = answers
        .filter(|(_, answer)| answer.operation.is_none())
        .map(|(plugin, _)| plugin)
        .collect();
    if unchanged.is_empty() {
        return String::new();
    }
    format!("✔ nothing to do for {}.\n", join_names(&unchanged))
}

/// The output for `-o name`.
pub fn resource_names(plugins: &[String]) -> String {
    let names: Vec<_> = plugins.iter().map(|p| format!("plugin/{p}")).collect();
    names.join("\n")
}

fn print_number(ctx: &CommandContext, accepted: &BatchAccepted) -> CommandOutcome {
    let operations: Vec<_> = accepted
        .operations
        .iter()
        .flat_map(|answer| &answer.operation)
        .collect();
    let output = json!({"batch": accepted.batch, "operations": operations});
    match operations.first() {
        Some(first) => print_started(&ctx.printer, &output, first),
        // Every plugin is as requested already.
        None => ctx.printer.print_value(&output, "", String::new),
    }
}

pub fn plan_to_json(accepted: &BatchAccepted) -> Value {
    let operations: Vec<_> = accepted
        .operations
        .iter()
        .map(operation::plan_to_json)
        .collect();
    json!({"batch": accepted.batch, "operations": operations})
}

pub fn describe_plan(ctx: &CommandContext, accepted: &BatchAccepted, plugins: &[String]) -> String {
    let mut text = describe_unchanged(accepted, plugins);
    for answer in &accepted.operations {
        let Some(view) = &answer.operation else {
            continue;
        };
        if let Some(preview) = &answer.preview {
            text += &preview::describe_removal_until(preview, summary::find_last_step(view));
        }
        text += &describe(&ctx.printer, view);
        text += &summary::indent_note(&answer.note);
    }
    text
}
