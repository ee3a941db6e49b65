//! Replaces a leader immediately if its process has ended, instead of waiting for its lease to
//! expire.
//!
//! When a follower loses its stream of entries, it dials the leader. If the leader's machine
//! refuses the connection, the leader's process has ended, and the follower takes over as in a
//! planned transfer. A leader that is only silent keeps its lease: it may be busy or cut off.

use std::sync::Arc;
use std::time::Duration;

use kctl_net::network::Dialer;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::Notify;

use crate::machine::StateMachine;
use crate::network::PEER_TIMEOUTS;
use crate::types::{MemberAddress, TypeConfig, Vote};

/// A process that ends may close its connections before its listener, so one attempt is not enough.
const TRIES: usize = 10;
const BETWEEN_TRIES: Duration = Duration::from_millis(50);
/// Delay between followers. If all asked for votes at once, the votes would be split.
const STAGGER: Duration = Duration::from_millis(150);

pub(super) struct Failover {
    pub raft: Raft<TypeConfig, StateMachine>,
    pub dialer: Dialer,
    /// A stream of entries from the leader broke.
    pub stream_ended: Arc<Notify>,
}

/// The leader that this member follows.
struct CurrentLeader {
    own_id: u64,
    vote: Vote,
    address: MemberAddress,
    /// Number of followers that may try before this one.
    followers_ahead: u32,
}

impl Failover {
    /// Runs until it is dropped.
    pub async fn run(self) {
        loop {
            self.stream_ended.notified().await;
            let Some(leader) = self.current_leader() else {
                continue;
            };
            if !self.refuses_connections(&leader.address).await {
                continue;
            }
            tokio::time::sleep(STAGGER * leader.followers_ahead).await;
            // Where the lost leader's log ended is unknown. The voters still compare logs as usual.
            let required_last_log_id = None;
            // Act as if the old leader had handed over to this member. Raft rejects that if
            // another leader was elected meanwhile.
            let request =
                TransferLeaderRequest::new(leader.vote, leader.own_id, required_last_log_id);
            if let Err(fatal) = self.raft.handle_transfer_leader(request).await {
                return tracing::warn!(%fatal, "cannot take over from the lost leader: consensus has ended");
            }
        }
    }

    /// Returns `None` unless this member is a voter that follows another member.
    fn current_leader(&self) -> Option<CurrentLeader> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let own_id = metrics.id;
        let members = metrics.membership_config.membership();
        let leader = metrics.current_leader.filter(|leader| *leader != own_id)?;
        if !members.voter_ids().any(|id| id == own_id) {
            return None;
        }
        let followers_ahead = members
            .voter_ids()
            .filter(|id| *id < own_id && *id != leader)
            .count();
        let address = members.get_node(&leader)?.clone();
        Some(CurrentLeader {
            own_id,
            vote: metrics.vote,
            address,
            followers_ahead: u32::try_from(followers_ahead).ok()?,
        })
    }

    async fn refuses_connections(&self, leader: &MemberAddress) -> bool {
        for _ in 0..TRIES {
            if self.dialer.is_refused(&leader.raft, PEER_TIMEOUTS).await {
                return true;
            }
            tokio::time::sleep(BETWEEN_TRIES).await;
        }
        false
    }
}
