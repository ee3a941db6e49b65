//! Reads the result of a rehearsal from an agent's answer, and words it for clients.

use kctl_kong_config::exchange::ConfigAnswer;
use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::v1;
use kctl_protocol::rehearsal::RehearsalReport;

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
        let first = self.report.failures().next()?;
        Some(v1::ConfigProblem {
            code: Code::REHEARSAL_FAILED.to_string(),
            message: format!(
                "the change failed its rehearsal: {first}. To make it anyway, add --accept rehearsal"
            ),
            ..v1::ConfigProblem::default()
        })
    }
}
