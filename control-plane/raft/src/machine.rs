//! The state machine: applies committed entries to the replicated state and writes snapshots of it.
//!
//! The state is in memory. The disk has only the newest snapshot. After a restart, the entries
//! behind it are applied again, so the log may be purged only up to a synced snapshot.
//!
//! The disk has two *slots* for a snapshot's body, and a *head* record that names the valid one. A
//! new snapshot goes into the other slot, so a crash always leaves a complete one.
//!
//! The *epoch* is a number that distinguishes a restored cluster from the original. A *spec* is the
//! desired state of a node, which its agent gets through a *session* with a member.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use futures_util::{Stream, StreamExt as _};
use kctl_core::state::members::record_configuration;
use kctl_core::state::{CONTROL_PLANE, ClusterState, Command, LogStamp, apply_by};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::runtime::spawn_blocking;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use crate::StateAtIndex;
use crate::disk::{Disk, DiskWrite, corrupt, join_large, put_large, unreadable};
use crate::types::{
    Commands, Entry, LogId, Outcomes, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, decode,
    encode,
};

const HEAD_KEY: &[u8] = b"head";
const BODY_PREFIX: &[u8] = b"snap/";
const REMOVED_KEY: &[u8] = b"removed";

/// The epoch of a member that belongs to no cluster yet.
const NO_EPOCH: u64 = 0;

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

#[derive(Debug, Default)]
struct Machine {
    state: ClusterState,
    applied: Option<LogId>,
    membership: StoredMembership,
}

/// The result of applying one entry.
#[derive(Default)]
struct AppliedEntry {
    outcomes: Outcomes,
    /// Whether the sessions of agents have to look at the state again.
    concerns_agents: bool,
}

impl Machine {
    fn apply_entry(&mut self, entry: Entry) -> io::Result<AppliedEntry> {
        let index = entry.log_id.index;
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Ok(AppliedEntry::default()),
            EntryPayload::Normal(batch) => Ok(self.apply_commands(index, batch.take()?)),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                self.copy_membership_to_state(index);
                Ok(AppliedEntry {
                    outcomes: Outcomes::default(),
                    concerns_agents: true,
                })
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
            // A new node changes only its own spec, so the other sessions need not wake.
            let is_registration = matches!(command, Command::RegisterNode { .. });
            // When the leader stops watching a change's traffic, no spec changes. But agents must
            // learn of it, to stop reporting on that change's routes.
            concerns_agents |= matches!(command, Command::ConcludeWatch { .. });

            let before = AgentInputs::of(&self.state);
            outcomes.push(apply_by(&mut self.state, stamp, caller, command));
            concerns_agents |= !is_registration && AgentInputs::of(&self.state) != before;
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
    machine: Arc<RwLock<Machine>>,
    disk: Arc<dyn Disk>,
    /// Held while a snapshot is written or read, because building, receiving and sending one may
    /// overlap.
    snapshot: Arc<Mutex<()>>,
    applied: watch::Sender<u64>,
    agent_updates: watch::Sender<AgentUpdates>,
}

/// Changes that may concern agents. Not every entry does, and there are thousands of agents to
/// wake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentUpdates {
    /// Index of the last entry that may have changed the spec of an existing node.
    pub index: u64,
    /// gRPC URLs of all members.
    pub members: Arc<[String]>,
    /// The trusted certificate authorities, as PEM.
    pub trusted: Arc<str>,
}

impl AgentUpdates {
    fn new(index: u64, state: &ClusterState, membership: &StoredMembership) -> Self {
        let nodes = membership
            .membership()
            .nodes()
            .map(|(_, node)| node.clone());
        // The cluster may have been encrypted after its members were configured.
        let urls = nodes.map(|node| {
            if state.access.required {
                node.encrypted().grpc
            } else {
                node.grpc
            }
        });
        Self {
            index,
            members: urls.collect(),
            trusted: state.access.trusted_authorities().into(),
        }
    }

    /// Replaces only the values that changed, because thousands of sessions share each allocation.
    fn update(&mut self, latest: Self) {
        self.index = latest.index;
        if self.members != latest.members {
            self.members = latest.members;
        }
        if self.trusted != latest.trusted {
            self.trusted = latest.trusted;
        }
    }
}

/// A cheap summary of the state that agents are sent. A command that leaves it unchanged wakes no
/// session.
#[derive(PartialEq)]
struct AgentInputs {
    generation: u64,
    authority_count: usize,
    is_encrypted: bool,
}

impl AgentInputs {
    fn of(state: &ClusterState) -> Self {
        Self {
            generation: state.generation,
            authority_count: state.access.authorities.len(),
            is_encrypted: state.access.required,
        }
    }
}

/// Reads the epoch of a machine without keeping the machine or its disk open, because a connection
/// may outlive the member.
#[derive(Clone)]
pub(super) struct EpochReader(Weak<RwLock<Machine>>);

impl EpochReader {
    /// Like [`StateMachine::epoch`]; 0 if the machine was dropped.
    pub(super) fn get(&self) -> u64 {
        self.0.upgrade().map_or(NO_EPOCH, |machine| epoch(&machine))
    }
}

fn epoch(machine: &RwLock<Machine>) -> u64 {
    let machine = machine.read().unwrap_or_else(PoisonError::into_inner);
    if machine.applied.is_some() {
        machine.state.epoch
    } else {
        NO_EPOCH
    }
}

/// Names the valid one of the two snapshot slots, and describes its snapshot.
#[derive(serde::Serialize, serde::Deserialize)]
struct SnapshotHead {
    slot: u8,
    bytes: u64,
    checksum: u32,
    meta: SnapshotMeta,
}

impl StateMachine {
    /// # Errors
    /// `STORE_CORRUPT`, `FEATURE_LEVEL`.
    pub(super) fn open(path: &Path, disk: Arc<dyn Disk>) -> Result<Self, Fault> {
        let mut machine = Machine::default();
        let newest = load_snapshot(&*disk).map_err(|e| corrupt(path, e))?;
        if let Some((head, body)) = newest {
            machine.state = ClusterState::decoded(&body).map_err(|e| unreadable(path, &e))?;
            machine.applied = head.meta.last_log_id;
            machine.membership = head.meta.last_membership;
        }
        let index = machine.applied.map_or(0, |id| id.index);
        let agent_updates = AgentUpdates::new(index, &machine.state, &machine.membership);
        let applied = watch::Sender::new(index);
        let agent_updates = watch::Sender::new(agent_updates);
        Ok(Self {
            machine: Arc::new(RwLock::new(machine)),
            disk,
            snapshot: Arc::default(),
            applied,
            agent_updates,
        })
    }

    pub(super) fn with_state<R>(&self, read: impl FnOnce(&ClusterState) -> R) -> R {
        read(
            &self
                .machine
                .read()
                .unwrap_or_else(PoisonError::into_inner)
                .state,
        )
    }

    pub(super) fn capture(&self) -> StateAtIndex {
        let machine = self.machine.read().unwrap_or_else(PoisonError::into_inner);
        StateAtIndex {
            index: machine.applied.map_or(0, |id| id.index),
            state: machine.state.clone(),
        }
    }

    /// The last entry in the state. At a start, that is the last entry of the snapshot.
    pub(super) fn last_applied(&self) -> Option<LogId> {
        self.with_machine(|machine| machine.applied)
    }

    /// Epoch of the cluster that this member belongs to; 0 if it belongs to none.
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
        self.applied.subscribe()
    }

    pub(super) fn watch_agent_updates(&self) -> watch::Receiver<AgentUpdates> {
        self.agent_updates.subscribe()
    }

    fn with_machine<R>(&self, edit: impl FnOnce(&mut Machine) -> R) -> R {
        edit(&mut self.machine.write().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the stored snapshot, unless that is newer.
    pub(super) fn save_snapshot(&self, meta: &SnapshotMeta, body: &[u8]) -> io::Result<()> {
        let _snapshot_lock = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        let before = load_head(&*self.disk)?;
        if before
            .as_ref()
            .is_some_and(|head| head.meta.last_log_id > meta.last_log_id)
        {
            return Ok(());
        }

        // The slots are 0 and 1. Take the one that is not in use.
        let slot = before.as_ref().map_or(0, |head| 1 - head.slot);
        let head = SnapshotHead {
            slot,
            bytes: body.len() as u64,
            checksum: crc32fast::hash(body),
            meta: meta.clone(),
        };
        // The new body is complete on disk before the head names it. The old one is deleted last.
        let mut changes = self.list_deletions(slot)?;
        changes.extend(put_large(&slot_prefix(slot), body));
        self.disk.write(changes)?;
        self.disk
            .write(vec![DiskWrite::Put(HEAD_KEY.to_vec(), encode(&head)?)])?;
        self.disk.write(self.list_deletions(1 - slot)?)
    }

    /// Lists the writes that empty a slot.
    fn list_deletions(&self, slot: u8) -> io::Result<Vec<DiskWrite>> {
        let records = self.disk.scan(&slot_prefix(slot))?;
        Ok(records
            .into_iter()
            .map(|(key, _)| DiskWrite::Delete(key))
            .collect())
    }
}

fn slot_prefix(slot: u8) -> Vec<u8> {
    [BODY_PREFIX, &[slot], b"/"].concat()
}

fn load_head(disk: &dyn Disk) -> io::Result<Option<SnapshotHead>> {
    disk.scan(HEAD_KEY)?
        .into_iter()
        .next()
        .map(|(_, value)| decode(&value))
        .transpose()
}

fn load_snapshot(disk: &dyn Disk) -> io::Result<Option<(SnapshotHead, Vec<u8>)>> {
    let Some(head) = load_head(disk)? else {
        return Ok(None);
    };
    let body = join_large(disk.scan(&slot_prefix(head.slot))?);
    if body.len() as u64 != head.bytes || crc32fast::hash(&body) != head.checksum {
        return Err(io::Error::other("the snapshot does not match its checksum"));
    }
    Ok(Some((head, body)))
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok(self.with_machine(|machine| (machine.applied, machine.membership.clone())))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let index = entry.log_id.index;
            let applied = self.with_machine(|machine| machine.apply_entry(entry))?;

            if let Some(responder) = responder {
                responder.send(applied.outcomes);
            }
            self.applied.send_replace(index);
            if applied.concerns_agents {
                let latest = self.with_machine(|machine| {
                    AgentUpdates::new(index, &machine.state, &machine.membership)
                });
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
        self.with_machine(|machine| {
            *machine = Machine {
                state,
                applied: meta.last_log_id,
                membership: meta.last_membership.clone(),
            }
        });
        let index = meta.last_log_id.map_or(0, |id| id.index);
        self.applied.send_replace(index);
        let latest = self
            .with_machine(|machine| AgentUpdates::new(index, &machine.state, &machine.membership));
        self.agent_updates.send_replace(latest);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let _snapshot_lock = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(load_snapshot(&*self.disk)?.map(|(head, body)| Snapshot {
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
            let machine = self.machine.read().unwrap_or_else(PoisonError::into_inner);
            let meta = SnapshotMeta {
                last_log_id: machine.applied,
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
