//! Reads the result of a rehearsal from an agent's answer, and words it for clients.

use kctl_kong_config::exchange::{ConfigAnswer, RehearsalRequest};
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
    pub fn read(request: &RehearsalRequest, node: NodeId, answer: &ConfigAnswer) -> Option<Self> {
        if !answer.comparison.problems.is_empty() {
            return None;
        }
        let report = match &answer.rehearsal {
            Some(report) => report.clone(),
            None => report_older_agent(request, &node, answer)?,
        };
        // The report is empty if the change affects no request.
        (report != RehearsalReport::default()).then_some(Self { node, report })
    }

    pub fn view(&self) -> v1::RehearsalView {
        v1::RehearsalView {
            node: self.node.to_string(),
            ..v1::RehearsalView::from(&self.report)
        }
    }

    /// The problem that stops the change. It has the first finding, because older clients and the
    /// history show nothing else of the report.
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

/// The report for an agent that is too old to rehearse, and so has sent none. It says that the
/// change was not rehearsed. `None` if there was nothing to rehearse.
fn report_older_agent(
    request: &RehearsalRequest,
    node: &NodeId,
    answer: &ConfigAnswer,
) -> Option<RehearsalReport> {
    let changes = answer.comparison.changes.iter();
    let count = changes.filter(|change| change.affects_requests()).count();
    if count == 0 && !request.changes_code() {
        return None;
    }
    Some(RehearsalReport::not_rehearsed(
        u32::try_from(count).unwrap_or(u32::MAX),
        format!("the agent of {node} runs an older kctl"),
    ))
}

#[cfg(test)]
mod tests {
    use kctl_protocol::name::PluginName;

    use super::*;

    fn read_older_answer(request: &RehearsalRequest) -> Option<RehearsalResult> {
        RehearsalResult::read(
            request,
            NodeId::parse("kong-1").unwrap(),
            &ConfigAnswer::default(),
        )
    }

    #[test]
    fn an_older_agent_is_named_and_stops_nothing() {
        let removal = RehearsalRequest {
            removed: [PluginName::parse("my-auth").unwrap()].into(),
            ..RehearsalRequest::default()
        };
        let result = read_older_answer(&removal).unwrap();
        assert_eq!(
            result.view().gaps[0].message,
            "not rehearsed, because the agent of kong-1 runs an older kctl"
        );
        assert_eq!(result.find_problem(), None);
    }

    #[test]
    fn an_empty_change_has_no_result() {
        assert!(read_older_answer(&RehearsalRequest::default()).is_none());
    }
}
