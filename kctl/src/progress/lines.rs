//! The progress of an operation for a log: one line for each step that ends, and one for each wait that needs an explanation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::operation::{Phase, StepPhase};
use kctl_shared::plural;
use kctl_shared::proto::v1::{OperationView, StepView, WaitingOn};

use super::{Waits, done, evidence, title, waiting_line};

#[derive(Debug)]
pub(super) struct Lines {
    /// Positions of the steps that have their line.
    ended: BTreeSet<usize>,
    waits: Waits,
}

impl Lines {
    pub fn new(timeout: Option<Duration>) -> Self {
        Self {
            ended: BTreeSet::new(),
            waits: Waits::new(timeout),
        }
    }

    /// The lines that are due since the last call.
    pub fn next(&mut self, view: &OperationView) -> Vec<String> {
        let mut lines = Vec::new();
        for (index, step) in view.steps.iter().enumerate() {
            if step.finished_at.is_some() && self.ended.insert(index) {
                lines.push(format!("{:14} {}", title(step), result(step)));
                self.waits.advanced();
            }
        }

        let place = self.ended.len().to_string();
        let mut due = BTreeMap::<_, Vec<&WaitingOn>>::new();
        for wait in &view.waiting_on {
            if self.waits.is_news(&place, wait) {
                due.entry(&wait.reason).or_default().push(wait);
            }
        }
        for (first, others) in due.values().filter_map(|waits| waits.split_first()) {
            lines.push(match others.len() {
                0 => waiting_line(first),
                more => format!(
                    "{} (and {})",
                    waiting_line(first),
                    plural::count(more, "more node")
                ),
            });
        }

        // A person decides on a pause by what clients get.
        let has_traffic = view
            .new_traffic
            .as_ref()
            .is_some_and(|traffic| traffic.requests > 0);
        if view.phase == Phase::Paused
            && has_traffic
            && self.waits.is_due(&place, &Code::PAUSED, "its evidence")
        {
            lines.extend(evidence(view).lines().map(|line| format!("  {line}")));
        }
        lines
    }
}

fn result(step: &StepView) -> String {
    let nodes = format!("{}/{}", done(step), plural::count(step.nodes.len(), "node"));
    match StepPhase::parse(&step.phase) {
        Some(StepPhase::Done) if step.summary.is_empty() => "done".to_owned(),
        Some(StepPhase::Done) => step.summary.clone(),
        _ if step.nodes.is_empty() => "not completed".to_owned(),
        _ => format!("not completed: {nodes}"),
    }
}

#[cfg(test)]
mod tests {
    use kctl_shared::proto::v1::NodeStepView;

    use super::*;

    fn enabling(status: &str, waits: &[(Code, &str)]) -> OperationView {
        let nodes = vec![NodeStepView {
            node: "a".into(),
            status: status.into(),
            ..Default::default()
        }];
        let step = StepView {
            name: "enable".into(),
            wave: 1,
            phase: "Running".into(),
            nodes,
            ..Default::default()
        };
        let wait = |(reason, node): &(Code, &str)| WaitingOn {
            node: (*node).into(),
            reason: reason.to_string(),
            message: format!("it is {status}"),
            since: None,
        };
        OperationView {
            steps: vec![step],
            waiting_on: waits.iter().map(wait).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_step_gets_one_line_when_it_ends() {
        let mut lines = Lines::new(None);
        for status in ["linking", "reloading", "verified"] {
            let view = enabling(
                status,
                &[(Code::IN_PROGRESS, "a"), (Code::WATCHING_TRAFFIC, "a")],
            );
            assert_eq!(lines.next(&view), [""; 0]);
        }

        let mut view = enabling("verified", &[]);
        let step = &mut view.steps[0];
        (step.phase, step.summary) = ("Done".into(), "1/1 node runs it".into());
        step.finished_at.get_or_insert_default();
        assert_eq!(lines.next(&view), ["enable wave 1  1/1 node runs it"]);
        assert_eq!(lines.next(&view), [""; 0]);
    }

    #[test]
    fn an_obstacle_is_explained_at_once_and_once() {
        let mut lines = Lines::new(None);
        let waits = [(Code::NODE_HELD, "a"), (Code::NODE_HELD, "b")];

        assert_eq!(
            lines.next(&enabling("held", &waits)),
            ["waiting on a NODE_HELD it is held (and 1 more node)"]
        );
        assert_eq!(lines.next(&enabling("still held", &waits)), [""; 0]);
    }

    #[test]
    fn ordinary_work_that_lasts_is_explained_once() {
        let mut lines = Lines::new(Some(Duration::ZERO));
        let waits = [(Code::IN_PROGRESS, "a")];

        assert_eq!(
            lines.next(&enabling("reloading", &waits)),
            ["waiting on a IN_PROGRESS it is reloading"]
        );
        assert_eq!(lines.next(&enabling("proving", &waits)), [""; 0]);
    }
}
