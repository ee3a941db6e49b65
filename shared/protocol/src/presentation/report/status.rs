//! The problems of a cluster, with one entry for each cause.

use std::collections::BTreeSet;

use super::{Mark, Report, ReportLine};
use crate::attention::{MAX_NAMED, join_names};
use crate::codes::Code;
use crate::member_state::MemberState;
use crate::node_state::NodeState;
use crate::plural;
use crate::proto::v1::{AttentionView, ClusterView, OperationView, StatusView};
use crate::suggestion::{before_commands, find_commands};

/// A problem, and the others that end with the same step back.
#[derive(Debug)]
pub struct RootProblem<'a> {
    pub problem: &'a AttentionView,
    pub symptoms: Vec<&'a AttentionView>,
    /// The running operation that the fix acts on.
    pub operation: Option<&'a OperationView>,
}

/// `problems` has the worst first, and so has the result.
pub fn list_causes<'a>(
    problems: impl IntoIterator<Item = &'a AttentionView>,
    operations: &'a [OperationView],
) -> Vec<RootProblem<'a>> {
    let mut causes: Vec<RootProblem<'_>> = Vec::new();
    for problem in problems {
        let operation = operations
            .iter()
            .find(|view| problem.fix.contains(&view.id));
        let is_same = |cause: &&mut RootProblem<'_>| match operation {
            Some(view) => {
                cause.problem.is_error() && cause.operation.is_some_and(|own| own.id == view.id)
            }
            None => cause.problem.undo == problem.undo,
        };
        let has_way_back = operation.is_some() || problem.undo.is_some();
        let same = has_way_back
            .then(|| causes.iter_mut().find(is_same))
            .flatten();
        match same {
            Some(cause) => cause.symptoms.push(problem),
            None => causes.push(RootProblem {
                problem,
                symptoms: Vec::new(),
                operation,
            }),
        }
    }
    causes
}

/// Keeps at most `limit` causes. The first of each code has priority, so that a frequent problem
/// does not hide a rare one.
pub fn keep_foremost(causes: &mut Vec<RootProblem<'_>>, limit: usize) {
    if causes.len() > limit {
        let mut codes = BTreeSet::new();
        let repeats: Vec<_> = causes
            .extract_if(.., |cause| !codes.insert(&cause.problem.code))
            .collect();
        causes.extend(repeats);
        causes.truncate(limit);
    }
}

impl RootProblem<'_> {
    /// `None` if the message says what to do, as that of a waiting operation may.
    pub fn fix(&self) -> Option<&str> {
        let AttentionView {
            code, message, fix, ..
        } = self.problem;
        let is_in_message =
            *code == Code::OPERATION_WAITING && find_commands(message).next().is_some();
        (!is_in_message && !fix.is_empty()).then_some(fix)
    }

    /// Each node may have figures of its own, so this names only a few.
    pub fn describe_symptoms(&self) -> Vec<ReportLine> {
        let describe = |symptom: &&AttentionView| {
            let mut message = before_commands(&symptom.message).to_owned();
            if !symptom.nodes.is_empty() && symptom.nodes != self.problem.nodes {
                message = format!("{}: {message}", join_names(&symptom.nodes));
            }
            ReportLine::of_problem(symptom.mark(), &message, &symptom.code)
        };
        let mut lines: Vec<_> = self.symptoms.iter().take(MAX_NAMED).map(describe).collect();
        if self.symptoms.len() > MAX_NAMED {
            let more = self.symptoms.len() - MAX_NAMED;
            lines.push(ReportLine::new(
                Mark::Remark,
                format!("and {more} more with this cause"),
            ));
        }
        lines
    }

    pub fn to_report(&self) -> Report {
        let AttentionView {
            code,
            message,
            nodes,
            ..
        } = self.problem;
        let mut nodes = nodes.clone();
        // Shorter names first, so that kong-2 comes before kong-10.
        nodes.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
        let message = match nodes[..] {
            [] => message.clone(),
            _ => format!("{}: {message}", join_names(&nodes)),
        };
        let symptoms = self.describe_symptoms();
        let line = ReportLine::of_problem(self.problem.mark(), &message, code)
            .with_details(symptoms.iter().flat_map(ReportLine::to_rows));
        Report {
            lines: Vec::new(),
            results: vec![line],
            next: Vec::from_iter(self.fix().map(|fix| format!("fix: {fix}"))),
        }
    }
}

impl AttentionView {
    pub fn mark(&self) -> Mark {
        if self.is_error() {
            Mark::Failure
        } else {
            Mark::Warning
        }
    }
}

/// Such as `2/2 nodes, 3/3 members`.
pub fn count_healthy(view: &StatusView) -> String {
    let share =
        |healthy: usize, all: usize, noun: &str| format!("{healthy}/{}", plural::count(all, noun));
    let live = view
        .nodes
        .iter()
        .filter(|node| node.state == NodeState::Live)
        .count();
    let mut text = share(live, view.nodes.len(), "node");
    if let Some(ClusterView { members, .. }) = &view.cluster {
        let reachable = members
            .iter()
            .filter(|member| member.state != MemberState::Unreachable);
        text += &format!(", {}", share(reachable.count(), members.len(), "member"));
    }
    text
}
