//! Combines the commands of concurrent callers into shared log entries. The next entry fills while
//! a majority writes the current ones to disk.

use std::sync::Arc;

use kctl_protocol::format::Format;
use kctl_protocol::time::Timestamp;
use kctl_state::state::{CONTROL_PLANE, Command};
use openraft::Raft;
use openraft::error::{ClientWriteError, RaftError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::Consensus;
use crate::clock::Clock;
use crate::machine::StateMachine;
use crate::types::{ApplyOutcome, CommandBatch, Commands, TypeConfig};

/// Most entries in progress at once: one is written while the next one fills.
const IN_FLIGHT: usize = 2;
/// An entry with this many commands takes no further proposal. A proposal is never split, so the
/// last one may take the entry beyond this number.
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

type OutcomeSender = oneshot::Sender<Result<Vec<ApplyOutcome>, ProposeError>>;

/// The commands of one caller.
pub(super) struct Proposal {
    commands: Vec<Command>,
    /// The caller's name, for the audit log.
    who: String,
    reply: OutcomeSender,
}

pub(super) fn start(raft: Raft<TypeConfig, StateMachine>, clock: Clock) -> mpsc::Sender<Proposal> {
    let (queue, waiting) = mpsc::channel(QUEUE);
    tokio::spawn(batch_proposals(raft, clock, waiting));
    queue
}

impl Consensus {
    /// Commits the commands in order, in one log entry that may contain commands of other callers.
    ///
    /// # Errors
    /// `NotLeader`: the commands have no effect. `Unknown`: they may or may not take effect.
    pub async fn propose(&self, commands: Vec<Command>) -> Result<Vec<ApplyOutcome>, ProposeError> {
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
    ) -> Result<Vec<ApplyOutcome>, ProposeError> {
        let (tx, rx) = oneshot::channel();
        self.proposals
            .send(Proposal {
                commands,
                who,
                reply: tx,
            })
            .await
            .map_err(|_| ProposeError::ShuttingDown)?;
        rx.await.map_err(|_| ProposeError::ShuttingDown)?
    }
}

/// Turns the queued proposals into entries, until the queue is closed.
async fn batch_proposals(
    raft: Raft<TypeConfig, StateMachine>,
    clock: Clock,
    mut waiting: mpsc::Receiver<Proposal>,
) {
    let slots = Arc::new(Semaphore::new(IN_FLIGHT));
    while let Some(first) = waiting.recv().await {
        // Proposals that arrive during this wait join the same entry.
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };

        let mut entry = PendingEntry::default();
        entry.add(first);
        while entry.commands.len() < MAX_COMMANDS
            && let Ok(next) = waiting.try_recv()
        {
            entry.add(next);
        }
        tokio::spawn(entry.commit(raft.clone(), clock.now(), slot));
    }
}

/// The proposals that will share one log entry.
#[derive(Default)]
struct PendingEntry {
    commands: Vec<Command>,
    /// The caller of each command.
    callers: Vec<String>,
    /// For each proposal: the number of its commands, and where their outcomes go.
    replies: Vec<(usize, OutcomeSender)>,
}

impl PendingEntry {
    fn add(&mut self, proposal: Proposal) {
        let count = proposal.commands.len();
        self.commands.extend(proposal.commands);
        self.callers
            .extend(std::iter::repeat_n(proposal.who, count));
        self.replies.push((count, proposal.reply));
    }

    /// Commits the entry, frees its `slot`, and gives each caller its own outcomes.
    async fn commit(
        self,
        raft: Raft<TypeConfig, StateMachine>,
        proposed_at: Timestamp,
        slot: OwnedSemaphorePermit,
    ) {
        let batch = Commands {
            format: Format::CURRENT,
            proposed_at,
            commands: self.commands,
            by: self.callers,
        };
        // The outcomes are in the order of the commands, so each caller takes the next `count`.
        let mut result = write(&raft, batch).await.map(Vec::into_iter);
        drop(slot);

        for (count, reply) in self.replies {
            let answer = match &mut result {
                Ok(outcomes) => Ok(outcomes.take(count).collect()),
                Err(error) => Err(error.clone()),
            };
            // A caller that went away does not need its answer.
            drop(reply.send(answer));
        }
    }
}

async fn write(
    raft: &Raft<TypeConfig, StateMachine>,
    batch: Commands,
) -> Result<Vec<ApplyOutcome>, ProposeError> {
    let batch = CommandBatch::new(batch).map_err(|e| ProposeError::Unknown(e.to_string()))?;
    let response = raft.client_write(batch).await.map_err(classify_error)?;
    Ok(response.data.0)
}

fn classify_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ProposeError::NotLeader,
        RaftError::APIError(other) => ProposeError::Unknown(other.to_string()),
        RaftError::Fatal(fatal) => ProposeError::Unknown(fatal.to_string()),
    }
}
