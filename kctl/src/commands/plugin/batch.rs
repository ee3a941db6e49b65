//! Follows a batch and prints its results.
//!
//! A command that names several plugins starts one operation for each. These operations form a
//! batch: they start together and are shown together.

use std::collections::BTreeMap;

use kctl_shared::attention::join_names;
use kctl_shared::operation::{OperationKind, Phase};
use kctl_shared::preview;
use kctl_shared::proto::v1::{BatchAccepted, OperationAccepted, OperationView};
use serde_json::{Value, json};

use super::{change, summary};
use crate::cli::FlowArgs;
use crate::command_context::CommandContext;
use crate::commands::operation;
use crate::fail::Outcome;
use crate::output::{is_many, prefix_lines};
use crate::progress::{self, verdict};

const NO_NOTE: &str = "";

/// Words the result for one plugin. The arguments are its name, its operation (`None` if there
/// was nothing to do), and the leader's note about what is left to do.
type DescribeSuccess<'a> = &'a dyn Fn(&str, Option<&OperationView>, &str) -> String;

/// Makes a batch of answers that all have an operation. Also returns the names of their plugins.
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

/// Ends a command: prints the plan of a dry run, prints the ids with `--detach`, or follows all
/// operations to their end. Fails if one of them fails.
///
/// `accepted.operations` has the leader's answer for each of `plugins`, in the same order. If many
/// installs or several removals succeed, one summary from `describe_many` replaces the texts of
/// `describe_success`.
pub(crate) async fn finish(
    ctx: &CommandContext,
    accepted: BatchAccepted,
    flow: &FlowArgs,
    plugins: &[String],
    describe_success: impl Fn(&str, Option<&OperationView>, &str) -> String,
    describe_many: impl Fn(&[summary::Success<'_>]) -> String,
) -> Outcome {
    progress::show_remarks(flow.progress, &accepted.operations);
    if flow.dry_run {
        return ctx.printer.print_report(
            &plan_to_json(&accepted),
            &resource_names(plugins),
            || describe_plan(ctx, &accepted, plugins, describe_success),
        );
    }
    if flow.detach {
        return print_ids(ctx, &accepted);
    }

    let mut unchanged_plugins = Vec::new();
    let mut plugins_and_ids = Vec::new();
    let mut notes_by_id = BTreeMap::new();
    for (plugin, answer) in plugins.iter().zip(&accepted.operations) {
        match &answer.operation {
            Some(operation) => {
                plugins_and_ids.push((plugin.clone(), operation.id.clone()));
                notes_by_id.insert(&operation.id, answer.note.as_str());
            }
            None => unchanged_plugins.push(plugin),
        }
    }

    let operations =
        progress::follow_batch(&ctx.client, &plugins_and_ids, flow.progress, flow.timeout).await?;
    change::warn_of_node_conditions(ctx, &operations).await;

    let output = json!({"batch": accepted.batch, "operations": operations});
    ctx.printer
        .print_report(&output, &resource_names(plugins), || {
            describe_unchanged(&unchanged_plugins, &describe_success)
                + &describe_operations(&operations, &notes_by_id, &describe_success, &describe_many)
        })?;
    verdict::ensure_all_succeeded(&ctx.client, &operations)
}

/// Words the result for the plugins that needed no operation.
fn describe_unchanged(plugins: &[&String], describe_success: DescribeSuccess<'_>) -> String {
    if is_many(plugins.len()) {
        return format!("✔ nothing to do for {}.\n", join_names(plugins));
    }
    plugins
        .iter()
        .map(|plugin| describe_success(plugin, None, NO_NOTE))
        .collect()
}

/// Words the results of the operations, except failures: those become the command's error.
fn describe_operations(
    operations: &[OperationView],
    notes_by_id: &BTreeMap<&String, &str>,
    describe_success: DescribeSuccess<'_>,
    describe_many: &dyn Fn(&[summary::Success<'_>]) -> String,
) -> String {
    let mut text = String::new();
    let mut successes = Vec::new();
    for view in operations {
        if progress::has_stopped(view) {
            // This is a removal, and it has paused after the step that `--step` named.
            text += &summary::describe_stopped_removal(view);
        } else if view.phase == Phase::Succeeded {
            let note = notes_by_id.get(&view.id).copied().unwrap_or(NO_NOTE);
            successes.push((view, note));
        }
    }

    // A summary would hide that an operation has left nodes out.
    let has_left_nodes_out = successes.iter().any(|(view, _)| view.partial);
    // The summary of removals has one command that undoes them all.
    let are_removals =
        matches!(&successes[..], [(view, _), _, ..] if view.kind == OperationKind::Remove);
    if (are_removals || is_many(successes.len())) && !has_left_nodes_out {
        return text + &describe_many(&successes);
    }
    for (view, note) in successes {
        text += &describe_success(&view.plugins.join(" "), Some(view), note);
    }
    text
}

/// The output for `-o name`.
pub(super) fn resource_names(plugins: &[String]) -> String {
    let names: Vec<_> = plugins.iter().map(|p| format!("plugin/{p}")).collect();
    names.join("\n")
}

fn print_ids(ctx: &CommandContext, accepted: &BatchAccepted) -> Outcome {
    let operations: Vec<_> = accepted
        .operations
        .iter()
        .flat_map(|answer| &answer.operation)
        .collect();
    let ids: Vec<&str> = operations.iter().map(|view| view.id.as_str()).collect();
    let output = json!({"batch": accepted.batch, "operations": operations});
    ctx.printer
        .print_report(&output, &ids.join("\n"), || prefix_lines("", &ids))
}

pub(super) fn plan_to_json(accepted: &BatchAccepted) -> Value {
    let operations: Vec<_> = accepted
        .operations
        .iter()
        .map(change::plan_to_json)
        .collect();
    json!({"batch": accepted.batch, "operations": operations})
}

pub(super) fn describe_plan(
    ctx: &CommandContext,
    accepted: &BatchAccepted,
    plugins: &[String],
    describe_success: impl Fn(&str, Option<&OperationView>, &str) -> String,
) -> String {
    let mut text = String::new();
    for (plugin, answer) in plugins.iter().zip(&accepted.operations) {
        let Some(view) = &answer.operation else {
            text += &describe_success(plugin, None, NO_NOTE);
            continue;
        };
        if let Some(preview) = &answer.preview {
            text += &preview::describe_removal_until(preview, summary::find_last_step(view));
        }
        text += &operation::describe(&ctx.printer, view);
        text += &summary::indent_note(&answer.note);
    }
    text
}
