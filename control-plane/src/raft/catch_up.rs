//! Lets any member find out whether it lacks an acknowledged write.
//!
//! Strangers can cause this question, so a member asks it at a fixed pace, however many requests wait for the answer.

use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use prometheus_client::metrics::counter::Counter;

use super::Consensus;
use super::machine::StateMachine;
use super::network::Network;
use super::read::{ReadBarrier, ReadIndex};
use super::types::TypeConfig;

/// Pause after each question to the leader.
const REST: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub(super) struct CatchUp {
    rounds: ReadBarrier,
    questions: Counter,
}

impl CatchUp {
    /// `own`: the barrier that answers while this member leads.
    pub(super) fn start(
        raft: Raft<TypeConfig, StateMachine>,
        network: Network,
        own: ReadBarrier,
    ) -> Self {
        let questions = Counter::default();
        let counted = questions.clone();
        let rounds = ReadBarrier::start(REST, move || {
            counted.inc();
            ask_leader(raft.clone(), network.clone(), own.clone())
        });
        Self { rounds, questions }
    }
}

async fn ask_leader(
    raft: Raft<TypeConfig, StateMachine>,
    network: Network,
    own: ReadBarrier,
) -> ReadIndex {
    let other = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let leader = metrics
            .current_leader
            .filter(|leader| *leader != metrics.id);
        leader.and_then(|leader| Some((leader, members.get_node(&leader)?.clone())))
    };
    match other {
        Some((leader, address)) => network.peer(leader, &address).read_index().await,
        None => own.pass().await,
    }
}

impl Consensus {
    /// Returns when [`Self::with_state`] shows every write that was acknowledged before this call. Unlike
    /// [`Self::linearizable`], it works on every member, and waits for as long as there is no leader. Cancel-safe.
    pub async fn catch_up(&self) -> Result<(), Fault> {
        let ended = || Fault::new(Code::SHUTTING_DOWN, "this member is shutting down");
        let index = loop {
            match self.catch_up.rounds.pass().await {
                Ok(index) => break index,
                Err(_) if self.ended.is_cancelled() => return Err(ended()),
                Err(fault) => tracing::debug!(%fault, "cannot catch up yet"),
            }
        };
        self.watch_applied()
            .wait_for(|applied| *applied >= index)
            .await
            .map(drop)
            .map_err(|_| ended())
    }

    /// Counts the questions to the leader that [`Self::catch_up`] caused.
    pub fn catch_ups(&self) -> Counter {
        self.catch_up.questions.clone()
    }
}
