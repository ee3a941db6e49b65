//! Combines the commands of concurrent callers into shared log entries. The next entry fills while a majority writes
//! the current ones to disk.

use std::sync::Arc;

use kctl_shared::time::Timestamp;
use openraft::Raft;
use openraft::error::{ClientWriteError, RaftError};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::Consensus;
use super::machine::StateMachine;
use super::types::{CommandBatch, Commands, Outcome, TypeConfig};
use crate::state::{CONTROL_PLANE, Command};

/// Most entries in progress at once: one is written while the next one fills.
const IN_FLIGHT: usize = 2;
/// Most commands in one entry.
const MAX_COMMANDS: usize = 512;
/// Most queued callers. More of them wait until there is room in the queue.
const QUEUE: usize = 4_096;

#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The commands have no effect.
    #[error("this member is not the leader")]
    NotLeader,
    /// The commands may still take effect.
    #[error("no quorum confirmed the entry: {0}")]
    Unknown(String),
    #[error("this member is shutting down")]
    ShuttingDown,
}

type OutcomeSender = oneshot::Sender<Result<Vec<Outcome>, ProposeError>>;

/// The commands of one caller, the caller's identity, and the channel for the outcomes.
pub(super) type Proposal = (Vec<Command>, String, OutcomeSender);

pub(super) fn start(raft: Raft<TypeConfig, StateMachine>) -> mpsc::Sender<Proposal> {
    let (queue, waiting) = mpsc::channel(QUEUE);
    tokio::spawn(gather(raft, waiting));
    queue
}

impl Consensus {
    /// Commits the commands in order, in one log entry that may contain commands of other callers.
    ///
    /// # Errors
    /// `NotLeader`: the commands have no effect. `Unknown`: they may or may not take effect.
    pub async fn propose(&self, commands: Vec<Command>) -> Result<Vec<Outcome>, ProposeError> {
        self.propose_by(commands, CONTROL_PLANE.into()).await
    }

    /// Like [`Self::propose`], on behalf of `who`.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_by(
        &self,
        commands: Vec<Command>,
        who: String,
    ) -> Result<Vec<Outcome>, ProposeError> {
        let (tx, rx) = oneshot::channel();
        self.proposals
            .send((commands, who, tx))
            .await
            .map_err(|_| ProposeError::ShuttingDown)?;
        rx.await.map_err(|_| ProposeError::ShuttingDown)?
    }
}

async fn gather(raft: Raft<TypeConfig, StateMachine>, mut waiting: mpsc::Receiver<Proposal>) {
    let slots = Arc::new(Semaphore::new(IN_FLIGHT));
    while let Some((mut commands, who, answer)) = waiting.recv().await {
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };

        let mut by = vec![who; commands.len()];
        let mut answers = vec![(commands.len(), answer)];
        while commands.len() < MAX_COMMANDS
            && let Ok((more, who, answer)) = waiting.try_recv()
        {
            by.extend(std::iter::repeat_n(who, more.len()));
            answers.push((more.len(), answer));
            commands.extend(more);
        }

        let raft = raft.clone();
        tokio::spawn(async move {
            let result = write(
                &raft,
                Commands {
                    proposed_at: Timestamp::now(),
                    commands,
                    by,
                },
            )
            .await;
            drop(slot);
            match result {
                Ok(outcomes) => {
                    let mut outcomes = outcomes.into_iter();
                    for (count, answer) in answers {
                        // A caller that went away does not need its answer.
                        drop(answer.send(Ok(outcomes.by_ref().take(count).collect())));
                    }
                }
                Err(error) => {
                    for (_, answer) in answers {
                        drop(answer.send(Err(error.clone())));
                    }
                }
            }
        });
    }
}

async fn write(
    raft: &Raft<TypeConfig, StateMachine>,
    batch: Commands,
) -> Result<Vec<Outcome>, ProposeError> {
    let batch = CommandBatch::new(batch).map_err(|e| ProposeError::Unknown(e.to_string()))?;
    Ok(raft.client_write(batch).await.map_err(explain)?.data.0)
}

fn explain(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ProposeError::NotLeader,
        RaftError::APIError(other) => ProposeError::Unknown(other.to_string()),
        RaftError::Fatal(fatal) => ProposeError::Unknown(fatal.to_string()),
    }
}
