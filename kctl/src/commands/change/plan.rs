//! The plan of an undo, for people and as JSON.

use kctl_shared::preview::describe_removal;
use kctl_shared::proto::v1::{
    ChangeDetails, ChangeStepDetails, ChangeView, OperationAccepted, OperationView,
};
use serde_json::{Value, json};

use super::masking::mask_details;
use super::text::{describe_origin, indent};
use crate::commands::config::environment::EnvValues;
use crate::commands::config::inline_json::inline_json;
use crate::commands::config::report::{describe_change, join_lines};
use crate::commands::konnect::hooks::adapt_answer;
use crate::commands::plugin::change::plan_to_json;
use crate::output::{adapt_suggestions, fold};

pub(super) struct Plan {
    /// The undo. Its id is 0 in a dry run.
    pub change: ChangeView,
    /// `None` in a retry, and for `plugin undo`.
    undone: Option<ChangeView>,
    steps: Vec<ChangeStepDetails>,
    pub warnings: Vec<String>,
}

impl Plan {
    pub fn new(mut details: ChangeDetails) -> Self {
        mask_details(&mut details, &EnvValues::without_files());
        for step in &mut details.steps {
            step.operations.iter_mut().for_each(adapt_answer);
        }
        let operations = details.steps.iter().flat_map(|step| &step.operations);
        let warnings = operations
            .flat_map(|operation| &operation.warnings)
            .chain(&details.warnings)
            .map(|warning| adapt_suggestions(warning))
            .collect();
        Self {
            change: details.change.unwrap_or_default(),
            undone: details.undone,
            steps: details.steps,
            warnings,
        }
    }

    pub fn render(&self) -> String {
        let mut lines = Vec::new();
        if let Some(undone) = &self.undone {
            lines.push(format!("Undo of {}", describe_origin(undone)));
        }
        for (index, (view, step)) in self.change.steps.iter().zip(&self.steps).enumerate() {
            lines.push(format!("{} {}", index + 1, view.kind));
            let mut details: Vec<_> = step
                .operations
                .iter()
                .flat_map(describe_operation)
                .collect();
            details.extend(step.configs.iter().flat_map(describe_change));
            // The leader cannot try an abort, or a step that has to wait for one.
            if details.is_empty() {
                details.clone_from(&view.what);
            }
            lines.extend(details.iter().map(indent));
        }
        if self.change.rescue {
            lines.push("This is a rescue: kctl sees harm to clients.".to_owned());
        }
        fold(&join_lines(&lines))
    }

    /// The document has the same fields for a dry run, with `--detach`, and at the end.
    pub fn to_json(&self, change: &ChangeView, operations: &[OperationView]) -> Value {
        let mut steps = Vec::new();
        for (view, step) in self.change.steps.iter().zip(&self.steps) {
            let planned: Vec<_> = step.operations.iter().map(plan_to_json).collect();
            steps.push(json!({
                "kind": view.kind,
                "operations": planned,
                "configs": inline_json(&step.configs),
            }));
        }
        json!({
            "change": change,
            "undone": self.undone,
            "plan": steps,
            "warnings": self.warnings,
            "operations": operations,
        })
    }
}

fn describe_operation(plan: &OperationAccepted) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(preview) = &plan.preview {
        lines.extend(describe_removal(preview).lines().map(str::to_owned));
    } else if let Some(view) = &plan.operation {
        let plugin = view.plugins.join(" ");
        lines.push(match view.previous_version.as_str() {
            "" => format!("{plugin} {}", view.version),
            previous => format!("{plugin} {previous} → {}", view.version),
        });
    }
    lines.extend(plan.note.lines().map(adapt_suggestions));
    lines
}
