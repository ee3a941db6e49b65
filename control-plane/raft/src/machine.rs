//! The state machine: applies committed entries to the replicated state and writes snapshots of it.
//!
//! The state is in memory. The disk has only the newest snapshot. After a restart, the entries
//! after it are applied again, so the log may be purged only up to a synced snapshot.

mod agent_updates;
mod snapshots;

use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use futures_util::{Stream, StreamExt as _};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::spawn_blocking;
use kctl_state::state::members::record_configuration;
use kctl_state::state::{CONTROL_PLANE, ClusterState, Command, LogStamp, apply_by};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::StateAtIndex;
use crate::batch::BatchContent;
use crate::clock::Clock;
use crate::disk::{Disk, DiskWrite, corrupt, unreadable};
use crate::types::{
    Commands, Entry, LogId, Outcomes, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};
use agent_updates::AgentInputs;
pub use agent_updates::AgentUpdates;

const REMOVED_KEY: &[u8] = b"removed";

/// The epoch of a member that belongs to no cluster yet.
pub(super) const NO_EPOCH: u64 = 0;

fn removed_fault() -> Fault {
    Fault::new(
        Code::MEMBER_REMOVED,
        "this member was removed from its cluster and does not start again",
    )
    .hint(
        "to add a member again, give it a new id, an empty data_dir and `join` in its \
         configuration",
    )
}

/// The result of all entries so far. A [`StateMachine`] keeps it behind its lock.
#[derive(Debug, Default)]
struct AppliedState {
    state: ClusterState,
    last_applied: Option<LogId>,
    membership: StoredMembership,
}

/// The result of applying one entry.
#[derive(Default)]
struct AppliedEntry {
    outcomes: Outcomes,
    /// Whether the sessions of agents have to look at the state again.
    concerns_agents: bool,
}

impl AppliedEntry {
    fn without_outcomes() -> Self {
        Self {
            outcomes: Outcomes::default(),
            concerns_agents: true,
        }
    }
}

impl AppliedState {
    fn index(&self) -> u64 {
        self.last_applied.map_or(0, |id| id.index)
    }

    fn agent_updates(&self) -> AgentUpdates {
        AgentUpdates::new(self.index(), &self.state, &self.membership)
    }

    fn apply_entry(&mut self, entry: Entry) -> io::Result<AppliedEntry> {
        let index = entry.log_id.index;
        self.last_applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Ok(AppliedEntry::default()),
            EntryPayload::Normal(batch) => Ok(match batch.take()? {
                BatchContent::Current(commands) => self.apply_commands(index, commands),
                BatchContent::Former(entry) => {
                    entry.replay(&mut self.state, index);
                    AppliedEntry::without_outcomes()
                }
            }),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                self.copy_membership_to_state(index);
                Ok(AppliedEntry::without_outcomes())
            }
        }
    }

    fn apply_commands(&mut self, index: u64, batch: Commands) -> AppliedEntry {
        let mut outcomes = Vec::with_capacity(batch.commands.len());
        let mut concerns_agents = false;
        let mut callers = batch.by.iter();
        for (offset, command) in (0..).zip(batch.commands) {
            let stamp = LogStamp {
                index,
                offset,
                proposed_at: batch.proposed_at,
            };
            // A command without a recorded client comes from the control plane itself.
            let caller = callers.next().map_or(CONTROL_PLANE, String::as_str);
            let inputs_before = AgentInputs::of(&self.state);
            // A new node changes only its own spec, so the other sessions need not wake.
            let adds_node = matches!(command, Command::RegisterNode { .. });
            // No spec changes then, but agents must stop reporting on the change's routes.
            let ends_watch = matches!(command, Command::ConcludeWatch { .. });
            outcomes.push(apply_by(&mut self.state, stamp, caller, command));
            let changes_inputs = AgentInputs::of(&self.state) != inputs_before;
            concerns_agents |= ends_watch || (changes_inputs && !adds_node);
        }
        AppliedEntry {
            outcomes: Outcomes(outcomes),
            concerns_agents,
        }
    }

    fn copy_membership_to_state(&mut self, index: u64) {
        let membership = self.membership.membership();
        // Ignore joint configurations, which are intermediate steps.
        if membership.get_joint_config().len() != 1 {
            return;
        }
        let members = membership
            .nodes()
            .map(|(id, address)| (*id, address.clone()))
            .collect();
        let voters = membership.voter_ids().collect();
        let stamp = LogStamp {
            index,
            offset: 0,
            proposed_at: self.state.clock,
        };
        record_configuration(&mut self.state, stamp, &members, &voters);
    }
}

/// Cheap to clone; all clones share one machine.
#[derive(Clone)]
pub(super) struct StateMachine {
    machine: Arc<RwLock<AppliedState>>,
    disk: Arc<dyn Disk>,
    /// Held while a snapshot is written or read, because building, receiving and sending one may
    /// overlap.
    snapshot_lock: Arc<Mutex<()>>,
    applied_index: watch::Sender<u64>,
    agent_updates: watch::Sender<AgentUpdates>,
    pub(super) clock: Clock,
}

/// Reads the epoch of a machine without keeping the machine or its disk open, because a connection
/// may outlive the member.
#[derive(Clone)]
pub(super) struct EpochReader(Weak<RwLock<AppliedState>>);

impl EpochReader {
    /// Like [`StateMachine::epoch`]; 0 if the machine was dropped.
    pub(super) fn get(&self) -> u64 {
        self.0.upgrade().map_or(NO_EPOCH, |machine| epoch(&machine))
    }
}

fn epoch(machine: &RwLock<AppliedState>) -> u64 {
    let machine = machine.read();
    if machine.last_applied.is_some() {
        machine.state.epoch
    } else {
        NO_EPOCH
    }
}

impl StateMachine {
    /// # Errors
    /// `STORE_CORRUPT`, `FORMAT_MISMATCH`.
    pub(super) fn open(path: &Path, disk: Arc<dyn Disk>) -> Result<Self, Fault> {
        let mut machine = AppliedState::default();
        let newest = snapshots::load(&*disk).map_err(|e| corrupt(path, e))?;
        if let Some((head, body)) = newest {
            machine.state = ClusterState::decoded(&body).map_err(|e| unreadable(path, &e))?;
            machine.last_applied = head.meta.last_log_id;
            machine.membership = head.meta.last_membership;
        }
        let clock = Clock::default();
        clock.follow_state(&machine.state);
        Ok(Self {
            clock,
            applied_index: watch::Sender::new(machine.index()),
            agent_updates: watch::Sender::new(machine.agent_updates()),
            machine: Arc::new(RwLock::new(machine)),
            disk,
            snapshot_lock: Arc::default(),
        })
    }

    pub(super) fn with_state<R>(&self, read: impl FnOnce(&ClusterState) -> R) -> R {
        read(&self.machine.read().state)
    }

    pub(super) fn capture(&self) -> StateAtIndex {
        let machine = self.machine.read();
        StateAtIndex {
            index: machine.index(),
            state: machine.state.clone(),
        }
    }

    /// The last entry in the state. At a start, that is the last entry of the snapshot.
    pub(super) fn last_applied(&self) -> Option<LogId> {
        self.machine.read().last_applied
    }

    /// The number that tells a restored cluster from its original; 0 if this member belongs to
    /// none.
    pub(super) fn epoch(&self) -> u64 {
        epoch(&self.machine)
    }

    pub(super) fn epoch_reader(&self) -> EpochReader {
        EpochReader(Arc::downgrade(&self.machine))
    }

    /// # Errors
    /// `MEMBER_REMOVED`.
    pub(super) fn ensure_not_removed(&self) -> Result<(), Fault> {
        let removed = self
            .disk
            .scan(REMOVED_KEY)
            .map_err(|e| corrupt(Path::new("state"), e))?;
        if removed.is_empty() {
            Ok(())
        } else {
            Err(removed_fault())
        }
    }

    /// Records permanently that this member was removed from its cluster. Returns the error with
    /// which it stops.
    pub(super) fn mark_removed(&self) -> Fault {
        if let Err(error) = self
            .disk
            .write(vec![DiskWrite::Put(REMOVED_KEY.to_vec(), vec![1])])
        {
            tracing::warn!(
                %error,
                "cannot record that this member was removed; it will find out again after the \
                 next start"
            );
        }
        removed_fault()
    }

    pub(super) fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied_index.subscribe()
    }

    pub(super) fn watch_agent_updates(&self) -> watch::Receiver<AgentUpdates> {
        self.agent_updates.subscribe()
    }

    /// Replaces the stored snapshot, unless that is newer.
    pub(super) fn save_snapshot(&self, meta: &SnapshotMeta, body: &[u8]) -> io::Result<()> {
        let _snapshot_lock = self.snapshot_lock.lock();
        snapshots::save(&*self.disk, meta, body)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let machine = self.machine.read();
        Ok((machine.last_applied, machine.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let index = entry.log_id.index;
            let applied = self.machine.write().apply_entry(entry)?;
            self.with_state(|state| self.clock.follow_state(state));

            if let Some(responder) = responder {
                responder.send(applied.outcomes);
            }
            self.applied_index.send_replace(index);
            if applied.concerns_agents {
                let latest = self.machine.read().agent_updates();
                self.agent_updates
                    .send_modify(|agent_updates| agent_updates.update(latest));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Vec<u8>,
    ) -> Result<(), io::Error> {
        let state = ClusterState::decoded(&snapshot)?;
        self.save_snapshot(meta, &snapshot)?;
        self.clock.follow_state(&state);
        *self.machine.write() = AppliedState {
            state,
            last_applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        let index = meta.last_log_id.map_or(0, |id| id.index);
        self.applied_index.send_replace(index);
        let latest = self.machine.read().agent_updates();
        self.agent_updates.send_replace(latest);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let _snapshot_lock = self.snapshot_lock.lock();
        Ok(snapshots::load(&*self.disk)?.map(|(head, body)| Snapshot {
            meta: head.meta,
            snapshot: body,
        }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        // The copy shares most of its data with the original, and no lock is held while it is
        // encoded and written.
        let (meta, state) = {
            let machine = self.machine.read();
            let meta = SnapshotMeta {
                last_log_id: machine.last_applied,
                last_membership: machine.membership.clone(),
            };
            (meta, machine.state.clone())
        };
        let this = self.clone();
        let built = spawn_blocking(move || {
            let body = state.encoded()?;
            this.save_snapshot(&meta, &body)?;
            Ok(Snapshot {
                meta,
                snapshot: body,
            })
        });
        built.await.map_err(io::Error::other)?
    }
}
