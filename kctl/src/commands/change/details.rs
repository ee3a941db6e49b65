//! Shows one change: its steps with their files and values, what is missing, and the way back.

use kctl_apply::environment::EnvValues;
use kctl_apply::inline_json::inline_json;
use kctl_client::output::{adapt_for_people, adapt_suggestions, join_lines, remember_changes};
use kctl_client::progress::description::describe;
use kctl_client::query::fetch_config_history;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::{
    AttentionView, ChangeDetails, ChangeStepView, ChangeView, ConfigChange,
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
    #[serde(flatten)]
    differences: ReleaseDifferences,
    /// How its operations went, and what its watch saw.
    #[serde(skip)]
    course: Vec<String>,
}

/// With `plugin`, leaves out the files and values of all others.
pub(super) async fn print(
    ctx: &CommandContext,
    details: ChangeDetails,
    plugin: Option<&str>,
    problems: &[AttentionView],
) -> CommandOutcome {
    let change = details.change.unwrap_or_default();
    let mut steps = Vec::new();
    for (view, step) in change.steps.iter().zip(details.steps) {
        let mut differences = ReleaseDifferences::default();
        for release in &view.releases {
            if plugin.is_none_or(|name| name == release.plugin) {
                differences.add(&ctx.client, release).await?;
            }
        }
        let mut course = describe_watch(ctx, &change.group, view.revision).await;
        for operation in step.operations.iter().flat_map(|answer| &answer.operation) {
            if plugin.is_none_or(|name| operation.plugins.iter().any(|own| own == name)) {
                remember_changes([operation]);
                let text = adapt_for_people(&describe(&ctx.printer, operation));
                course.extend(text.lines().map(str::to_owned));
            }
        }
        let mut configs = step.configs;
        configs.retain(|config| plugin.is_none_or(|name| name == config.plugin));
        steps.push(Step {
            view,
            configs,
            differences,
            course,
        });
    }

    let mut document = inline_json(&change);
    document["steps"] = inline_json(&steps);
    ctx.printer
        .print_data(&document, &change.id.to_string(), || {
            render(&change, &steps, problems)
        })
}

/// An error here must not hide the change.
async fn describe_watch(ctx: &CommandContext, group: &str, revision: u32) -> Vec<String> {
    if revision == 0 || !ctx.printer.is_table() {
        return Vec::new();
    }
    let history = fetch_config_history(&ctx.client, group)
        .await
        .unwrap_or_default();
    let own = history
        .revisions
        .iter()
        .filter(|view| view.number == revision && !view.checked.is_empty());
    own.map(|view| EnvValues::without_files().mask_text(&format!("Traffic: {}.", view.checked)))
        .collect()
}

fn render(change: &ChangeView, steps: &[Step<'_>], problems: &[AttentionView]) -> String {
    let mut lines = vec![describe_origin(change), describe_standing(change, problems)];
    for (index, step) in steps.iter().enumerate() {
        let ChangeStepView { kind, state, .. } = step.view;
        lines.push(format!(
            "{} {kind}   {} {state}",
            index + 1,
            mark_step(state)
        ));
        lines.extend(describe_step(step).iter().map(indent));
        lines.extend_from_slice(&step.course);
    }
    if let Some(error) = &change.error {
        lines.push(format!("✖ {}", error.message));
        lines.push(format!(
            "  {}   {}",
            error.code,
            adapt_suggestions(&change.hint)
        ));
    }
    if let Some(obstacle) = &change.obstacle {
        lines.push(format!("… {}   {}", obstacle.message, obstacle.code));
    }
    let label = if change.is_running() {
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
fn describe_standing(change: &ChangeView, problems: &[AttentionView]) -> String {
    let mut clauses = vec![describe_outcome(change, problems)];
    if change.undoes != 0 {
        clauses.push(format!("undo of change {}", change.undoes));
    }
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
    // The values of a revision say all that its `what` does.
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
