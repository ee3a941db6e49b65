//! The leader's plan for an undo, as a report for people and as JSON.

use kctl_apply::inline_json::inline_json;
use kctl_client::output::adapt_suggestions;
use kctl_install::konnect::adapt_for_konnect;
use kctl_install::operation::plan_to_json;
use kctl_protocol::proto::v1::{ChangeDetails, ChangeStepDetails, ChangeView, OperationView};
use kctl_protocol::report::plan::{describe_step, title_undo};
use kctl_protocol::report::{Mark, Report, ReportLine};
use serde_json::{Value, json};

pub(super) struct Plan {
    /// The undo. Its id is 0 in a dry run.
    pub change: ChangeView,
    /// The change that the undo takes back. The leader leaves it out for a retry, with `--to`, and
    /// if it is no longer kept.
    undone: Option<ChangeView>,
    /// The details of each step in `change.steps`, in the same order.
    steps: Vec<ChangeStepDetails>,
    pub warnings: Vec<String>,
}

impl Plan {
    pub fn new(mut details: ChangeDetails) -> Self {
        // The leader does not know whether the group uses Konnect, so correct its notes for that.
        for step in &mut details.steps {
            step.operations.iter_mut().for_each(adapt_for_konnect);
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

    pub fn to_report(&self) -> Report {
        let mut lines = Vec::new();
        if let Some(undone) = &self.undone {
            let title = title_undo(&self.change, undone);
            lines.push(ReportLine::new(Mark::Remark, title));
        } else if self.change.returns_to != 0 {
            let mut title = format!(
                "Return to the state after change {}",
                self.change.returns_to
            );
            if self.change.rescue {
                title += ", from one which harms clients";
            }
            lines.push(ReportLine::new(Mark::Remark, title));
        }
        for (view, step) in self.change.steps.iter().zip(&self.steps) {
            lines.extend(describe_step(view, step));
        }
        lines.into()
    }

    /// `change` and `operations` are the undo's latest state, which may be newer than the plan. The
    /// document has the same fields for a dry run, with `--detach`, and at the end.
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
