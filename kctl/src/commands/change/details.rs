//! `kctl history ID`: shows one change with its steps, their files and values, the work that is
//! missing, and the command that undoes it.
//!
//! A step installs or removes releases through operations, or writes a numbered revision of the
//! group's plugin configurations. A step without a revision has the number 0.

use kctl_apply::inline_json::inline_json;
use kctl_client::output::{adapt_suggestions, join_lines};
use kctl_client::progress::description::describe;
use kctl_client::query::fetch_config_history;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::{
    AttentionView, ChangeDetails, ChangeStepView, ChangeView, ConfigChange, ConfigRevisionView,
};
use kctl_protocol::report::change::mark_step;
use kctl_protocol::report::plan::describe_config;
use serde::Serialize;

use super::releases::ReleaseDifferences;
use super::text::{describe_origin, describe_outcome, indent};

#[derive(Serialize)]
struct Step<'a> {
    #[serde(flatten)]
    view: &'a ChangeStepView,
    configs: Vec<ConfigChange>,
    /// Whether Kong has the configurations, and what the check on traffic saw.
    result: Option<ConfigRevisionView>,
    #[serde(flatten)]
    differences: ReleaseDifferences,
    /// How its operations went, and what the check on traffic saw.
    #[serde(skip)]
    progress_lines: Vec<String>,
}

/// With `plugin`, leaves out the files and values of all others.
pub(super) async fn print(
    ctx: &CommandContext,
    details: ChangeDetails,
    plugin: Option<&str>,
    problems: &[AttentionView],
) -> CommandOutcome {
    let change = details.change.unwrap_or_default();
    let is_shown = |name: &String| plugin.is_none_or(|only| only == name);
    // `details.steps` has one entry for each step of `change`, in the same order.
    let mut steps = Vec::new();
    for (view, step) in change.steps.iter().zip(details.steps) {
        let mut differences = ReleaseDifferences::default();
        for release in &view.releases {
            if is_shown(&release.plugin) {
                differences.add(&ctx.client, release).await?;
            }
        }
        let result = fetch_result(ctx, &change.group, view.revision).await;
        let mut progress_lines = Vec::from_iter(result.iter().flat_map(describe_result));
        for operation in step.operations.iter().flat_map(|answer| &answer.operation) {
            if plugin.is_none_or(|name| operation.plugins.iter().any(|own| own == name)) {
                let text = adapt_suggestions(&describe(&ctx.printer, operation));
                progress_lines.extend(text.lines().map(str::to_owned));
            }
        }
        let mut configs = step.configs;
        configs.retain(|config| is_shown(&config.plugin));
        steps.push(Step {
            view,
            configs,
            result,
            differences,
            progress_lines,
        });
    }

    let mut document = inline_json(&change);
    document["steps"] = inline_json(&steps);
    ctx.printer
        .print_data(&document, &change.id.to_string(), || {
            render(&change, &steps, problems)
        })
}

/// `None` for a step without a revision. A failed request gives none too, because it must not hide
/// the change.
async fn fetch_result(
    ctx: &CommandContext,
    group: &str,
    revision: u32,
) -> Option<ConfigRevisionView> {
    if revision == 0 {
        return None;
    }
    let history = fetch_config_history(&ctx.client, group).await.ok()?;
    let mut revisions = history.revisions.into_iter();
    revisions.find(|view| view.number == revision)
}

fn describe_result(result: &ConfigRevisionView) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(wait) = &result.waiting {
        lines.push(format!("… {}", adapt_suggestions(&wait.message)));
    }
    if !result.checked.is_empty() {
        lines.push(format!("Traffic: {}.", result.checked));
    }
    lines
}

fn render(change: &ChangeView, steps: &[Step<'_>], problems: &[AttentionView]) -> String {
    let mut lines = vec![describe_origin(change), describe_status(change, problems)];
    for (index, step) in steps.iter().enumerate() {
        let ChangeStepView { kind, state, .. } = step.view;
        lines.push(format!(
            "{} {kind}   {} {state}",
            index + 1,
            mark_step(state)
        ));
        lines.extend(describe_step(step).iter().map(indent));
        lines.extend_from_slice(&step.progress_lines);
    }
    if let Some(error) = &change.error {
        lines.push(format!("✖ {}", error.message));
        lines.push(format!(
            "  {}   {}",
            error.code,
            adapt_suggestions(&change.hint)
        ));
    }
    for step in &change.way_back {
        let ChangeStepView { kind, state, .. } = step;
        lines.push(format!("↺ {kind}   {} {state}", mark_step(state)));
        lines.extend(step.what.iter().map(indent));
    }
    if let Some(error) = &change.undo_error {
        lines.push(format!("✖ {}   {}", error.message, error.code));
    }
    lines.extend(change.remains.iter().map(|rest| format!("remains: {rest}")));
    if let Some(obstacle) = &change.obstacle {
        lines.push(format!("… {}   {}", obstacle.message, obstacle.code));
    }
    let label = if change.is_running() && change.way_back.is_empty() {
        "to do"
    } else {
        "missing"
    };
    lines.extend(change.missing.iter().map(|task| format!("{label}: {task}")));
    if let Some(undo) = change.suggest_undo() {
        lines.push(adapt_suggestions(&format!("undo: {undo}")));
    }
    join_lines(&lines)
}

/// The outcome, and how the change relates to others.
fn describe_status(change: &ChangeView, problems: &[AttentionView]) -> String {
    let mut clauses = vec![describe_outcome(change, problems)];
    clauses.extend(change.describe_undo());
    // A rescue is an undo that began while clients were harmed.
    if change.rescue {
        clauses.push("a rescue".to_owned());
    }
    for undo in &change.undone_by {
        clauses.push(format!("see its undo, change {undo}"));
    }
    clauses.join("; ")
}

fn describe_step(step: &Step<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    // `what` summarizes the step. Leave it out if the values of a revision follow, which say more.
    if step.view.revision == 0 || step.configs.is_empty() {
        lines.extend_from_slice(&step.view.what);
    }
    lines.extend(step.differences.describe());
    lines.extend(
        step.configs
            .iter()
            .flat_map(|config| describe_config(config).to_rows()),
    );
    if lines.is_empty() {
        lines.push("nothing to do".to_owned());
    }
    lines
}
