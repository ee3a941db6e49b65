//! Publishes who leads the cluster, as far as this member can tell.
//!
//! openraft calls a member the leader until it hears of a newer term. Here it counts as the leader
//! only while a quorum answers it, so that a leader that is cut off stops acting. Likewise, a
//! follower names a leader only while it hears from it.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, Raft, RaftMetrics, ServerState, TokioInstant};
use tokio::sync::watch;

use crate::machine::StateMachine;
use crate::types::TypeConfig;

/// A follower forgets a leader that has been silent for so many election timeouts.
const SILENT_TIMEOUTS: u32 = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<u64>,
    /// This member leads, and a quorum confirmed it within the last election timeout.
    pub is_leader: bool,
}

impl Leadership {
    fn from_metrics(metrics: &RaftMetrics<TypeConfig>, election_timeout: Duration) -> Self {
        let is_only_voter = metrics.membership_config.membership().voter_ids().count() == 1;
        let is_confirmed = metrics
            .last_quorum_acked
            .as_ref()
            .is_some_and(|time| TokioInstant::now() - **time < election_timeout);
        let was_elected = metrics.state == ServerState::Leader;
        // A single voter is its own quorum, and needs no confirmation.
        let is_leader =
            was_elected && metrics.running_state.is_ok() && (is_only_voter || is_confirmed);
        let hears_leader = metrics
            .last_leader_contact
            .as_ref()
            .is_some_and(|time| TokioInstant::now() - **time < election_timeout * SILENT_TIMEOUTS);
        // Otherwise the leader may already have a successor, which this member does not know.
        let leader = if is_leader || hears_leader {
            metrics.current_leader
        } else {
            None
        };
        Self {
            term: metrics.current_term,
            leader,
            is_leader,
        }
    }
}

/// Starts the task that keeps the returned channel up to date.
pub(super) fn watch(
    raft: Raft<TypeConfig, StateMachine>,
    election_timeout: Duration,
) -> watch::Receiver<Leadership> {
    let (sender, receiver) = watch::channel(Leadership::default());
    tokio::spawn(publish(raft, sender, election_timeout));
    receiver
}

async fn publish(
    raft: Raft<TypeConfig, StateMachine>,
    sender: watch::Sender<Leadership>,
    election_timeout: Duration,
) {
    let mut metrics = raft.metrics();
    loop {
        let current = Leadership::from_metrics(&metrics.borrow_and_update(), election_timeout);
        // The loss of a quorum changes no metric, so a leader checks several times per timeout. Any
        // other member polls only to notice that its leader has fallen silent.
        let poll_interval = if current.is_leader {
            election_timeout / 4
        } else {
            election_timeout * SILENT_TIMEOUTS
        };
        sender.send_if_modified(|published| {
            let has_changed = *published != current;
            *published = current;
            has_changed
        });
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { break },
            () = sender.closed() => break,
            () = tokio::time::sleep(poll_interval) => {}
        }
    }
}
