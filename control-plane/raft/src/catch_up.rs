//! Lets any member wait until it has applied every acknowledged write.
//!
//! The member asks the leader for a read index, and waits until it has applied that entry.
//! Unauthenticated clients can cause this question, so a member asks it at a fixed pace, however
//! many requests wait for the answer.

use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use prometheus_client::metrics::counter::Counter;

use crate::Consensus;
use crate::machine::StateMachine;
use crate::network::Network;
use crate::read::{ReadBarrier, ReadIndex};
use crate::types::{MemberAddress, TypeConfig};

/// Pause after each question to the leader.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub(super) struct CatchUp {
    /// Lets all waiting callers share one question to the leader.
    rounds: ReadBarrier,
    questions: Counter,
}

impl CatchUp {
    /// `local_barrier` gets the read index from this member's own Raft, for when it leads.
    pub(super) fn start(
        raft: Raft<TypeConfig, StateMachine>,
        network: Network,
        local_barrier: ReadBarrier,
    ) -> Self {
        let questions = Counter::default();
        let counter = questions.clone();
        let rounds = ReadBarrier::start(PAUSE, move || {
            counter.inc();
            ask_leader(raft.clone(), network.clone(), local_barrier.clone())
        });
        Self { rounds, questions }
    }
}

async fn ask_leader(
    raft: Raft<TypeConfig, StateMachine>,
    network: Network,
    local_barrier: ReadBarrier,
) -> ReadIndex {
    match find_remote_leader(&raft) {
        Some((leader, address)) => network.peer(leader, &address).read_index().await,
        // This member leads. If no member does, this fails, and the round is repeated.
        None => local_barrier.wait_for_read_index().await,
    }
}

/// The id and address of the leader, if another member leads.
fn find_remote_leader(raft: &Raft<TypeConfig, StateMachine>) -> Option<(u64, MemberAddress)> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader?;
    if leader == metrics.id {
        return None;
    }
    let address = metrics.membership_config.membership().get_node(&leader)?;
    Some((leader, address.clone()))
}

fn shutting_down() -> Fault {
    Fault::new(Code::SHUTTING_DOWN, "this member is shutting down")
}

impl Consensus {
    /// Returns when [`Self::with_state`] shows every write that was acknowledged before this call.
    /// Unlike [`Self::ensure_linearizable`], it works on every member, and waits for as long as
    /// there is no leader. Cancel-safe.
    pub async fn catch_up(&self) -> Result<(), Fault> {
        let index = loop {
            match self.catch_up.rounds.wait_for_read_index().await {
                Ok(index) => break index,
                Err(_) if self.shutdown.is_cancelled() => return Err(shutting_down()),
                Err(fault) => tracing::debug!(%fault, "cannot catch up yet"),
            }
        };
        self.watch_applied()
            .wait_for(|applied| *applied >= index)
            .await
            .map(drop)
            .map_err(|_| shutting_down())
    }

    /// Counts the questions to the leader that [`Self::catch_up`] caused.
    pub fn catch_ups(&self) -> Counter {
        self.catch_up.questions.clone()
    }
}
