//! Groups the problems of a cluster by their cause, and words them for `kctl status` and the
//! dashboard.
//!
//! Problems count as having one cause if their fixes act on the same operation, or undo the same
//! change. The worst of them stands for the cause, and the others are its symptoms.

use std::collections::BTreeSet;

use super::{Mark, Report, ReportLine};
use crate::attention::{MAX_NAMED, join_names};
use crate::codes::Code;
use crate::member_state::MemberState;
use crate::node_state::NodeState;
use crate::plural;
use crate::proto::v1::{AttentionView, ClusterView, OperationView, StatusView};
use crate::suggestion::{before_commands, find_commands};

/// The worst problem of one cause, with the other problems of that cause.
#[derive(Debug)]
pub struct RootProblem<'a> {
    pub problem: &'a AttentionView,
    pub symptoms: Vec<&'a AttentionView>,
    /// The running operation that the fix acts on.
    pub operation: Option<&'a OperationView>,
}

/// Groups `problems`, which must be sorted worst first. The result keeps that order.
pub fn list_causes<'a>(
    problems: impl IntoIterator<Item = &'a AttentionView>,
    operations: &'a [OperationView],
) -> Vec<RootProblem<'a>> {
    let mut causes: Vec<RootProblem<'_>> = Vec::new();
    for problem in problems {
        let operation = operations.iter().find(|view| acts_on(&problem.fix, view));
        let known_cause = causes
            .iter_mut()
            .find(|cause| cause.explains(problem, operation));
        match known_cause {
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

/// Whether the fix has the command that aborts or follows the operation.
fn acts_on(fix: &str, operation: &OperationView) -> bool {
    let label = operation.label();
    let commands = [label.suggest_abort(), label.suggest_watch()].map(String::from);
    find_commands(fix).any(|mention| commands.iter().any(|command| command == mention.text))
}

/// Keeps at most `limit` causes. The first of each code has priority, so that a frequent problem
/// does not hide a rare one.
pub fn keep_foremost(causes: &mut Vec<RootProblem<'_>>, limit: usize) {
    if causes.len() > limit {
        // Move the causes whose code has occurred before to the end.
        let mut seen_codes = BTreeSet::new();
        let repeats: Vec<_> = causes
            .extract_if(.., |cause| !seen_codes.insert(&cause.problem.code))
            .collect();
        causes.extend(repeats);
        causes.truncate(limit);
    }
}

impl RootProblem<'_> {
    /// Whether `other`, whose fix acts on `other_operation`, is a symptom of this problem.
    fn explains(&self, other: &AttentionView, other_operation: Option<&OperationView>) -> bool {
        match other_operation {
            // Only an error explains the other problems of its operation; a warning does not.
            Some(view) => {
                self.problem.is_error() && self.operation.is_some_and(|own| own.id == view.id)
            }
            None => other.undo.is_some() && self.problem.undo == other.undo,
        }
    }

    /// The fix to show. `None` if there is none, or if the message of a waiting operation already
    /// has a command.
    pub fn fix(&self) -> Option<&str> {
        let AttentionView {
            code, message, fix, ..
        } = self.problem;
        let is_in_message =
            *code == Code::OPERATION_WAITING && find_commands(message).next().is_some();
        (!is_in_message && !fix.is_empty()).then_some(fix)
    }

    /// Lists the first few symptoms, without the commands in their messages, and counts the rest.
    /// There may be one for each node, because messages with different figures are not merged.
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
            let text = format!("and {more} more with this cause");
            lines.push(ReportLine::new(Mark::Remark, text));
        }
        lines
    }

    pub fn to_report(&self) -> Report {
        let problem = self.problem;
        let mut nodes = problem.nodes.clone();
        // Shorter names first, so that kong-2 comes before kong-10.
        nodes.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
        let message = match nodes[..] {
            [] => problem.message.clone(),
            _ => format!("{}: {}", join_names(&nodes), problem.message),
        };
        let symptoms = self.describe_symptoms();
        let line = ReportLine::of_problem(problem.mark(), &message, &problem.code)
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
