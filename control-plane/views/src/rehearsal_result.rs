//! Reads the result of a rehearsal from an agent's answer, and words it for clients.

use kctl_kong_config::exchange::ConfigAnswer;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::v1;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::rehearsal_text::describe_failure;

#[derive(Clone, Debug)]
pub struct RehearsalResult {
    pub node: NodeId,
    pub report: RehearsalReport,
}

impl RehearsalResult {
    /// `None` if the change is invalid, or has no effect on requests.
    pub fn read(node: NodeId, answer: &ConfigAnswer) -> Option<Self> {
        if !answer.comparison.problems.is_empty() {
            return None;
        }
        let report = answer.rehearsal.clone()?;
        // The report is empty if the change affects no request.
        (report != RehearsalReport::default()).then_some(Self { node, report })
    }

    pub fn view(&self) -> v1::RehearsalView {
        v1::RehearsalView {
            node: self.node.to_string(),
            ..v1::RehearsalView::from(&self.report)
        }
    }

    /// The problem that stops the change. It has the first finding, because the history
    /// shows nothing else of the report.
    pub fn find_problem(&self) -> Option<v1::ConfigProblem> {
        let failure = describe_failure("the change", &self.report)?;
        Some(v1::ConfigProblem {
            code: failure.code.to_string(),
            message: failure.message,
            ..v1::ConfigProblem::default()
        })
    }
}
