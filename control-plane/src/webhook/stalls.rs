//! Finds operations that have been stalled for too long, once for each stall.

#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_shared::proto::v1::OperationView;
use kctl_shared::time::Timestamp;

use crate::stall;

#[derive(Debug)]
pub(super) struct Stalls {
    limit: Duration,
    running: BTreeMap<String, StallState>,
}

#[derive(Debug, Default)]
struct StallState {
    /// The last time that the operation waited as planned. Waiting for a maintenance window does
    /// not count towards a stall.
    last_planned_wait: Timestamp,
    /// The start of the last stall that was found.
    reported_stall: Option<Timestamp>,
}

impl Stalls {
    pub(super) fn new(limit: Duration) -> Self {
        Self {
            limit,
            running: BTreeMap::new(),
        }
    }

    /// The running operations whose stall has exceeded the limit since the last call, each with its
    /// last progress.
    pub(super) fn newly_overdue<'a>(
        &mut self,
        operations: &'a [OperationView],
        now: Timestamp,
    ) -> Vec<(&'a OperationView, Timestamp)> {
        let mut previous = std::mem::take(&mut self.running);
        let mut overdue = Vec::new();
        for operation in operations {
            let mut state = previous.remove(&operation.id).unwrap_or_default();
            if stall::waits_as_planned(operation) {
                state.last_planned_wait = now;
            }
            if let Some(since) = stall::stalled_since(operation) {
                let stalled_for =
                    Duration::from_millis(now.since(since.max(state.last_planned_wait)));
                if stalled_for >= self.limit && state.reported_stall != Some(since) {
                    state.reported_stall = Some(since);
                    overdue.push((operation, since));
                }
            }
            self.running.insert(operation.id.clone(), state);
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use kctl_shared::proto::v1::{StepView, WaitingOn};

    use super::*;

    #[test]
    fn each_unplanned_stall_is_found_once() {
        let mut stalls = Stalls::new(Duration::from_secs(10));
        for (case, second, last_progress_second, reason, expected) in [
            ("below the limit", 9, 0, Some("NODE_HELD"), 0),
            ("at the limit", 10, 0, Some("NODE_HELD"), 1),
            ("no leader", 11, 0, None, 0),
            ("the same stall", 50, 0, Some("AGENT_UNREACHABLE"), 0),
            ("a planned wait", 200, 60, Some("WINDOW_CLOSED"), 0),
            ("just after it", 201, 60, Some("IN_PROGRESS"), 0),
            ("a second stall", 210, 60, Some("IN_PROGRESS"), 1),
        ] {
            let step = StepView {
                started_at: Some(Timestamp(last_progress_second * 1000).to_proto()),
                ..Default::default()
            };
            let wait = reason.map(|reason| WaitingOn {
                reason: reason.into(),
                ..Default::default()
            });
            let operation = OperationView {
                steps: vec![step],
                waiting_on: Vec::from_iter(wait),
                ..Default::default()
            };
            assert_eq!(
                stalls
                    .newly_overdue(&[operation], Timestamp(second * 1000))
                    .len(),
                expected,
                "{case}"
            );
        }
    }
}
