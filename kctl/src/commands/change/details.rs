//! Shows one change: its steps with their files and values, what is missing, and the way back.

use kctl_shared::proto::v1::{ChangeDetails, ChangeStepView, ChangeView, ConfigChange};
use serde::Serialize;

use super::releases::ReleaseDifferences;
use super::text::{describe_origin, describe_outcome, describe_step_state, indent};
use crate::command_context::CommandContext;
use crate::commands::config::inline_json::inline_json;
use crate::commands::config::report::{describe_change, join_lines};
use crate::fail::Outcome;
use crate::output::{adapt_suggestions, fold};

#[derive(Serialize)]
struct Step<'a> {
    #[serde(flatten)]
    view: &'a ChangeStepView,
    configs: Vec<ConfigChange>,
    #[serde(flatten)]
    differences: ReleaseDifferences,
}

/// With `plugin`, leaves out the files and values of all others.
pub(super) async fn print(
    ctx: &CommandContext,
    details: ChangeDetails,
    plugin: Option<&str>,
) -> Outcome {
    let change = details.change.unwrap_or_default();
    let mut steps = Vec::new();
    for (view, step) in change.steps.iter().zip(details.steps) {
        let mut differences = ReleaseDifferences::default();
        for release in &view.releases {
            if plugin.is_none_or(|name| name == release.plugin) {
                differences.add(&ctx.client, release).await?;
            }
        }
        let mut configs = step.configs;
        configs.retain(|config| plugin.is_none_or(|name| name == config.plugin));
        steps.push(Step {
            view,
            configs,
            differences,
        });
    }

    let mut document = inline_json(&change);
    document["steps"] = inline_json(&steps);
    ctx.printer
        .print_data(&document, &change.id.to_string(), || {
            render(&change, &steps)
        })
}

fn render(change: &ChangeView, steps: &[Step<'_>]) -> String {
    let mut lines = vec![describe_origin(change), describe_standing(change)];
    for (index, step) in steps.iter().enumerate() {
        let state = describe_step_state(&step.view.state);
        lines.push(format!("{} {}   {state}", index + 1, step.view.kind));
        lines.extend(describe_step(step).iter().map(indent));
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
    fold(&join_lines(&lines))
}

/// The outcome, and how the change relates to others.
fn describe_standing(change: &ChangeView) -> String {
    let mut clauses = vec![describe_outcome(change)];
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
    lines.extend(step.configs.iter().flat_map(describe_change));
    if lines.is_empty() {
        lines.push("nothing to do".to_owned());
    }
    lines
}
