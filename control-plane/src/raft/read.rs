//! Lets concurrent linearizable reads share one confirmation that this member leads.
//!
//! A read joins only a confirmation that starts after it arrived. An earlier one could miss a write that was acknowledged
//! in between.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use openraft::{Raft, ReadPolicy};
use tokio::sync::{mpsc, oneshot};

use super::machine::StateMachine;
use super::types::TypeConfig;

/// Most queued readers. More of them wait until there is room in the queue.
const QUEUE: usize = 4_096;

type Reader = oneshot::Sender<Result<(), Fault>>;

#[derive(Clone, Debug)]
pub(super) struct ReadBarrier {
    queue: mpsc::Sender<Reader>,
}

impl ReadBarrier {
    pub(super) fn start(raft: Raft<TypeConfig, StateMachine>) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE);
        tokio::spawn(confirm(raft, waiting));
        Self { queue }
    }

    pub(super) async fn pass(&self) -> Result<(), Fault> {
        let ended = || unconfirmed("it is shutting down");
        let (reader, confirmed) = oneshot::channel();
        self.queue.send(reader).await.map_err(|_| ended())?;
        confirmed.await.map_err(|_| ended())?
    }
}

async fn confirm(raft: Raft<TypeConfig, StateMachine>, mut waiting: mpsc::Receiver<Reader>) {
    let mut readers = Vec::new();
    while waiting.recv_many(&mut readers, QUEUE).await > 0 {
        let confirmed = raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map(drop).map_err(unconfirmed);
        for reader in readers.drain(..) {
            // A reader that went away does not need its answer.
            drop(reader.send(confirmed.clone()));
        }
    }
}

fn unconfirmed(why: impl std::fmt::Display) -> Fault {
    Fault::new(Code::NOT_LEADER, format!("cannot confirm that this member is the leader: {why}"))
}
