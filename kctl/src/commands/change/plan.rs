//! The plan of an undo, for people and as JSON.

use kctl_apply::environment::EnvValues;
use kctl_apply::inline_json::inline_json;
use kctl_apply::masking::mask_details;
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
    /// `None` in a retry, and for `plugin undo`.
    undone: Option<ChangeView>,
    steps: Vec<ChangeStepDetails>,
    pub warnings: Vec<String>,
}

impl Plan {
    pub fn new(mut details: ChangeDetails) -> Self {
        mask_details(&mut details, &EnvValues::without_files());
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
        let steps = self.change.steps.iter().zip(&self.steps);
        let title = self
            .undone
            .iter()
            .map(|undone| ReportLine::new(Mark::Remark, title_undo(&self.change, undone)));
        Vec::from_iter(title.chain(steps.flat_map(|(view, step)| describe_step(view, step)))).into()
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
