//! Turns the progress of an operation into plain lines, for output that is not a terminal.
//!
//! Each step gets a line when it ends, and a reason to wait may get one before that. To avoid
//! repeated lines, a [`WaitThrottle`] remembers the step, reason and node of each printed wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::operation::{Phase, StepPhase};
use kctl_shared::operation_log::step_title;
use kctl_shared::plural;
use kctl_shared::proto::v1::{OperationView, StepView, WaitingOn};

use super::{WaitThrottle, count_verified_nodes, describe_wait, render_traffic_table};

/// The throttle tracks the traffic table like a wait on a node of this name. It is never printed.
const TRAFFIC_TABLE_KEY: &str = "its evidence";

#[derive(Debug)]
pub(super) struct Lines {
    /// The indexes of the steps whose end was printed.
    printed_steps: BTreeSet<usize>,
    waits: WaitThrottle,
}

impl Lines {
    pub fn new(timeout: Option<Duration>) -> Self {
        Self {
            printed_steps: BTreeSet::new(),
            waits: WaitThrottle::new(timeout),
        }
    }

    /// The lines that are due since the last call.
    pub fn take_new_lines(&mut self, view: &OperationView) -> Vec<String> {
        let mut lines = self.take_ended_steps(view);
        // The number of ended steps identifies the running one.
        let step_key = self.printed_steps.len().to_string();
        lines.extend(self.take_waits(view, &step_key));
        lines.extend(take_traffic_table(view, &step_key, &mut self.waits));
        lines
    }

    fn take_ended_steps(&mut self, view: &OperationView) -> Vec<String> {
        let mut lines = Vec::new();
        for (index, step) in view.steps.iter().enumerate() {
            if step.finished_at.is_some() && self.printed_steps.insert(index) {
                lines.push(format!("{:14} {}", step_title(step), describe_result(step)));
                self.waits.note_progress();
            }
        }
        lines
    }

    /// Nodes with the same reason to wait share a line.
    fn take_waits(&mut self, view: &OperationView, step_key: &str) -> Vec<String> {
        let mut waits_by_reason = BTreeMap::<_, Vec<&WaitingOn>>::new();
        for wait in &view.waiting_on {
            if self.waits.should_print_update(step_key, wait) {
                waits_by_reason.entry(&wait.reason).or_default().push(wait);
            }
        }
        waits_by_reason
            .values()
            .filter_map(|waits| waits.split_first())
            .map(|(first, others)| describe_wait(first, others.len()))
            .collect()
    }
}

pub(super) fn describe_result(step: &StepView) -> String {
    let nodes = format!(
        "{}/{}",
        count_verified_nodes(step),
        plural::count(step.nodes.len(), "node")
    );
    match StepPhase::parse(&step.phase) {
        Some(StepPhase::Done) if step.summary.is_empty() => "done".to_owned(),
        Some(StepPhase::Done) => step.summary.clone(),
        _ if step.nodes.is_empty() => "not completed".to_owned(),
        _ => format!("not completed: {nodes}"),
    }
}

/// Returns the traffic table of a paused operation, once per step. The user needs its figures to
/// decide whether to continue.
pub(super) fn take_traffic_table(
    view: &OperationView,
    step_key: &str,
    waits: &mut WaitThrottle,
) -> Vec<String> {
    let has_traffic = view
        .new_traffic
        .as_ref()
        .is_some_and(|traffic| traffic.requests > 0);
    let is_due = view.phase == Phase::Paused
        && has_traffic
        && waits.should_print(step_key, &Code::PAUSED, TRAFFIC_TABLE_KEY);
    if !is_due {
        return Vec::new();
    }
    render_traffic_table(view)
        .lines()
        .map(|line| format!("  {line}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use kctl_shared::proto::v1::NodeStepView;

    use super::*;

    fn enable_operation(status: &str, waits: &[(Code, &str)]) -> OperationView {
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
            let view = enable_operation(status, &[(Code::IN_PROGRESS, "a"), (Code::SCANNING, "a")]);
            assert_eq!(lines.take_new_lines(&view), [""; 0]);
        }

        let mut view = enable_operation("verified", &[]);
        let step = &mut view.steps[0];
        step.phase = "Done".into();
        step.summary = "1/1 node runs it".into();
        step.finished_at.get_or_insert_default();
        assert_eq!(
            lines.take_new_lines(&view),
            ["enable wave 1  1/1 node runs it"]
        );
        assert_eq!(lines.take_new_lines(&view), [""; 0]);
    }

    #[test]
    fn a_watch_is_printed_at_once_and_again_when_it_is_extended() {
        let mut lines = Lines::new(None);
        for (reason, start, text, expected) in [
            (Code::PROPAGATION, 1, "workers", "… it is workers"),
            (Code::WATCHING_TRAFFIC, 1, "x and y", "… it is x and y"),
            (Code::WATCHING_TRAFFIC, 1, "y", ""),
            (Code::WATCHING_TRAFFIC, 2, "unusual", "… it is unusual"),
            (Code::WATCHING_TRAFFIC, 3, "unusual", ""),
        ] {
            let mut view = enable_operation(text, &[(reason, "a")]);
            view.waiting_on[0].since.get_or_insert_default().seconds = start;
            assert_eq!(lines.take_new_lines(&view).concat(), expected);
        }
    }

    #[test]
    fn an_obstacle_is_printed_immediately_and_not_repeated() {
        let mut lines = Lines::new(None);
        let waits = [(Code::NODE_HELD, "a"), (Code::NODE_HELD, "b")];

        assert_eq!(
            lines.take_new_lines(&enable_operation("held", &waits)),
            ["waiting on a NODE_HELD it is held (and 1 more node)"]
        );
        assert_eq!(
            lines.take_new_lines(&enable_operation("still held", &waits)),
            [""; 0]
        );
    }

    #[test]
    fn a_long_wait_for_old_workers_names_its_cause() {
        let mut lines = Lines::new(Some(Duration::ZERO));
        let view = enable_operation("draining", &[(Code::OLD_WORKERS, "a")]);

        assert!(lines.take_new_lines(&view)[0].contains("websockets"));
    }

    #[test]
    fn a_long_ordinary_wait_is_printed_once() {
        // With a timeout of zero, every wait counts as long.
        let mut lines = Lines::new(Some(Duration::ZERO));
        let waits = [(Code::IN_PROGRESS, "a")];

        assert_eq!(
            lines.take_new_lines(&enable_operation("reloading", &waits)),
            ["waiting on a IN_PROGRESS it is reloading"]
        );
        assert_eq!(
            lines.take_new_lines(&enable_operation("proving", &waits)),
            [""; 0]
        );
    }
}
