//! Finds operations that have been stalled for too long, once for each stall.
//!
//! An operation that waits as planned, for example for a maintenance window, is not stalled. The
//! time of its last progress identifies the stall.

#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_protocol::proto::v1::OperationView;
use kctl_protocol::time::Timestamp;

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
    use kctl_protocol::proto::v1::{StepView, WaitingOn};

    use super::*;

    fn second(number: u64) -> Timestamp {
        Timestamp(number * 1000)
    }

    /// A list with one operation, which has waited for `reason` since `last_progress`.
    fn waiting_since(last_progress: Timestamp, reason: Option<&str>) -> [OperationView; 1] {
        let step = StepView {
            started_at: Some(last_progress.to_proto()),
            ..Default::default()
        };
        let wait = reason.map(|reason| WaitingOn {
            reason: reason.into(),
            ..Default::default()
        });
        [OperationView {
            steps: vec![step],
            waiting_on: Vec::from_iter(wait),
            ..Default::default()
        }]
    }

    #[test]
    fn each_unplanned_stall_is_found_once() {
        let mut stalls = Stalls::new(Duration::from_secs(10));

        // A stall is found when it reaches the limit.
        let held = waiting_since(second(0), Some("NODE_HELD"));
        assert_eq!(stalls.newly_overdue(&held, second(9)).len(), 0);
        assert_eq!(stalls.newly_overdue(&held, second(10)).len(), 1);

        // It stays the same stall if its reason vanishes with the leader, or changes.
        let no_leader = waiting_since(second(0), None);
        assert_eq!(stalls.newly_overdue(&no_leader, second(11)).len(), 0);
        let unreachable = waiting_since(second(0), Some("AGENT_UNREACHABLE"));
        assert_eq!(stalls.newly_overdue(&unreachable, second(50)).len(), 0);

        // The operation makes progress, and then waits as planned until second 200.
        let planned = waiting_since(second(60), Some("WINDOW_CLOSED"));
        assert_eq!(stalls.newly_overdue(&planned, second(200)).len(), 0);

        // The limit for the second stall counts from the end of the planned wait.
        let stuck = waiting_since(second(60), Some("IN_PROGRESS"));
        assert_eq!(stalls.newly_overdue(&stuck, second(201)).len(), 0);
        assert_eq!(stalls.newly_overdue(&stuck, second(210)).len(), 1);
    }
}
