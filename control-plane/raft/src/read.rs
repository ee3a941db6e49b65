//! Lets concurrent linearizable reads share one query for Raft's read index.
//!
//! A read joins only a round of queries that starts after it arrived. An earlier one could miss a
//! write that was acknowledged in between.

use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use openraft::{Raft, ReadPolicy};
use tokio::sync::{mpsc, oneshot};

use crate::machine::StateMachine;
use crate::types::TypeConfig;

/// Most queued readers. More of them wait until there is room in the queue.
const QUEUE: usize = 4_096;

/// An index that is not below that of any acknowledged write.
pub(super) type ReadIndex = Result<u64, Fault>;

#[derive(Clone, Debug)]
pub(super) struct ReadBarrier {
    queue: mpsc::Sender<oneshot::Sender<ReadIndex>>,
}

impl ReadBarrier {
    /// For a leader: each round confirms that it leads, and waits until it has applied what is
    /// committed.
    pub(super) fn for_leader(raft: Raft<TypeConfig, StateMachine>, machine: &StateMachine) -> Self {
        let applied = machine.watch_applied();
        Self::start(Duration::ZERO, move || {
            let raft = raft.clone();
            let applied = applied.clone();
            async move {
                raft.ensure_linearizable(ReadPolicy::ReadIndex)
                    .await
                    .map_err(unconfirmed)?;
                Ok(*applied.borrow())
            }
        })
    }

    /// Runs one `round` at a time while there are readers, with a `pause` after each.
    pub(super) fn start<F>(pause: Duration, round: impl Fn() -> F + Send + 'static) -> Self
    where
        F: Future<Output = ReadIndex> + Send,
    {
        let (queue, mut waiting) = mpsc::channel::<oneshot::Sender<ReadIndex>>(QUEUE);
        tokio::spawn(async move {
            let mut readers = Vec::new();
            while waiting.recv_many(&mut readers, QUEUE).await > 0 {
                let index = round().await;
                for reader in readers.drain(..) {
                    // A reader that went away does not need its answer.
                    drop(reader.send(index.clone()));
                }
                if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
            }
        });
        Self { queue }
    }

    /// Joins the next round and returns its result.
    pub(super) async fn wait_for_read_index(&self) -> ReadIndex {
        let ended = || unconfirmed("it is shutting down");
        let (reader, confirmed) = oneshot::channel();
        self.queue.send(reader).await.map_err(|_| ended())?;
        confirmed.await.map_err(|_| ended())?
    }
}

fn unconfirmed(why: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::NOT_LEADER,
        format!("cannot confirm that this member is the leader: {why}"),
    )
}
