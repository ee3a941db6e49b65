//! The state machine: applies committed entries to the replicated state and writes snapshots of it.
//!
//! The state is in memory. The disk has only the newest snapshot. After a restart, the entries behind it are applied
//! again, so the log may be purged only up to a synced snapshot.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use futures_util::{Stream, StreamExt as _};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::runtime::spawn_blocking;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use super::StateAtIndex;
use super::disk::{Disk, DiskWrite, corrupt, join_large, put_large, unreadable};
use super::types::{
    LogId, Outcome, Outcomes, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, decode, encode,
};
use crate::state::members::configured;
use crate::state::{CONTROL_PLANE, ClusterState, Command, LogStamp, apply_by};

const HEAD: &[u8] = b"head";
const BODY: &[u8] = b"snap/";
const REMOVED: &[u8] = b"removed";

fn removed_fault() -> Fault {
    Fault::new(Code::MEMBER_REMOVED, "this member was removed from its cluster and does not start again")
        .hint("to add a member again, give it a new id, an empty data_dir and `join` in its configuration")
}

#[derive(Debug, Default)]
struct Machine {
    state: ClusterState,
    applied: Option<LogId>,
    membership: StoredMembership,
}

/// Cheap to clone; all clones share one machine.
#[derive(Clone)]
pub(super) struct StateMachine {
    machine: Arc<RwLock<Machine>>,
    disk: Arc<dyn Disk>,
    /// Held while a snapshot is written or read, because building, receiving and sending one may overlap.
    snapshot: Arc<Mutex<()>>,
    applied: watch::Sender<u64>,
    decided: watch::Sender<AgentUpdates>,
}

/// Changes that may concern agents. Not every entry does, and there are thousands of agents to wake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentUpdates {
    /// Raised by every entry that may change the spec of an existing node.
    pub turn: u64,
    /// gRPC URLs of all members.
    pub members: Arc<[String]>,
    /// The authorities whose certificates count, PEM.
    pub trusted: Arc<str>,
}

impl AgentUpdates {
    fn new(turn: u64, state: &ClusterState, membership: &StoredMembership) -> Self {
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
            turn,
            members: urls.collect(),
            trusted: state.access.trusted().into(),
        }
    }

    /// Keeps what is the same, because thousands of sessions share it.
    fn follow(&mut self, now: Self) {
        self.turn = now.turn;
        if self.members != now.members {
            self.members = now.members;
        }
        if self.trusted != now.trusted {
            self.trusted = now.trusted;
        }
    }
}

/// Applies a command. Also returns whether it may change the spec of an existing node.
fn apply_one(
    state: &mut ClusterState,
    at: LogStamp,
    who: Option<&str>,
    command: Command,
) -> (Outcome, bool) {
    // A new node changes only its own spec.
    let joins = matches!(command, Command::RegisterNode { .. });
    let access = |s: &ClusterState| (s.access.authorities.len(), s.access.required);
    let before = (state.generation, access(state));
    let outcome = apply_by(state, at, who.unwrap_or(CONTROL_PLANE), command);
    let concerns = !joins && (state.generation, access(state)) != before;
    (outcome, concerns)
}

/// Reads the epoch of a machine without keeping the machine or its disk open, because a connection may outlive the
/// member.
#[derive(Clone)]
pub(super) struct EpochReader(Weak<RwLock<Machine>>);

impl EpochReader {
    /// Like [`StateMachine::epoch`]; 0 if the machine was dropped.
    pub(super) fn now(&self) -> u64 {
        self.0.upgrade().map_or(0, |machine| epoch(&machine))
    }
}

fn epoch(machine: &RwLock<Machine>) -> u64 {
    let machine = machine.read().unwrap_or_else(PoisonError::into_inner);
    if machine.applied.is_some() {
        machine.state.epoch
    } else {
        0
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
        let newest = load(&*disk).map_err(|e| corrupt(path, e))?;
        if let Some((head, body)) = newest {
            machine.state = ClusterState::decoded(&body).map_err(|e| unreadable(path, &e))?;
            machine.applied = head.meta.last_log_id;
            machine.membership = head.meta.last_membership;
        }
        let index = machine.applied.map_or(0, |id| id.index);
        let decided = AgentUpdates::new(index, &machine.state, &machine.membership);
        let applied = watch::Sender::new(index);
        let decided = watch::Sender::new(decided);
        Ok(Self {
            machine: Arc::new(RwLock::new(machine)),
            disk,
            snapshot: Arc::default(),
            applied,
            decided,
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

    /// Epoch of the cluster that this member belongs to; 0 if it belongs to none.
    pub(super) fn epoch(&self) -> u64 {
        epoch(&self.machine)
    }

    pub(super) fn epoch_only(&self) -> EpochReader {
        EpochReader(Arc::downgrade(&self.machine))
    }

    /// # Errors
    /// `MEMBER_REMOVED`.
    pub(super) fn is_member(&self) -> Result<(), Fault> {
        let removed = self
            .disk
            .scan(REMOVED)
            .map_err(|e| corrupt(Path::new("state"), e))?;
        if removed.is_empty() {
            Ok(())
        } else {
            Err(removed_fault())
        }
    }

    /// Records permanently that this member was removed from its cluster.
    pub(super) fn mark_removed(&self) -> Fault {
        if let Err(error) = self
            .disk
            .write(vec![DiskWrite::Put(REMOVED.to_vec(), vec![1])])
        {
            tracing::warn!(%error, "cannot record that this member was removed; it will find out again after the next start");
        }
        removed_fault()
    }

    pub(super) fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    pub(super) fn watch_decided(&self) -> watch::Receiver<AgentUpdates> {
        self.decided.subscribe()
    }

    fn with<R>(&self, edit: impl FnOnce(&mut Machine) -> R) -> R {
        edit(&mut self.machine.write().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the stored snapshot, unless that is newer.
    pub(super) fn save(&self, meta: &SnapshotMeta, body: &[u8]) -> io::Result<()> {
        let _one = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        let before = load_head(&*self.disk)?;
        if before
            .as_ref()
            .is_some_and(|head| head.meta.last_log_id > meta.last_log_id)
        {
            return Ok(());
        }
        let slot = before.as_ref().map_or(0, |h| 1 - h.slot);
        let head = SnapshotHead {
            slot,
            bytes: body.len() as u64,
            checksum: crc32fast::hash(body),
            meta: meta.clone(),
        };
        let stale = |slot: u8| -> io::Result<Vec<DiskWrite>> {
            Ok(self
                .disk
                .scan(&prefix(slot))?
                .into_iter()
                .map(|(key, _)| DiskWrite::Delete(key))
                .collect())
        };
        // The new body is complete on disk before the head names it. The old one is deleted last.
        let mut changes = stale(slot)?;
        changes.extend(put_large(&prefix(slot), body));
        self.disk.write(changes)?;
        self.disk
            .write(vec![DiskWrite::Put(HEAD.to_vec(), encode(&head)?)])?;
        self.disk.write(stale(1 - slot)?)
    }
}

fn prefix(slot: u8) -> Vec<u8> {
    [BODY, &[slot], b"/"].concat()
}

fn load_head(disk: &dyn Disk) -> io::Result<Option<SnapshotHead>> {
    disk.scan(HEAD)?
        .into_iter()
        .next()
        .map(|(_, value)| decode(&value))
        .transpose()
}

fn load(disk: &dyn Disk) -> io::Result<Option<(SnapshotHead, Vec<u8>)>> {
    let Some(head) = load_head(disk)? else {
        return Ok(None);
    };
    let body = join_large(disk.scan(&prefix(head.slot))?);
    if body.len() as u64 != head.bytes || crc32fast::hash(&body) != head.checksum {
        return Err(io::Error::other("the snapshot does not match its checksum"));
    }
    Ok(Some((head, body)))
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok(self.with(|m| (m.applied, m.membership.clone())))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let index = entry.log_id.index;
            let mut concerns = false;
            let outcomes = self.with(|m| {
                m.applied = Some(entry.log_id);
                Ok::<_, io::Error>(match entry.payload {
                    EntryPayload::Blank => Outcomes::default(),
                    EntryPayload::Membership(membership) => {
                        // Ignore joint configurations, which are intermediate steps.
                        if membership.get_joint_config().len() == 1 {
                            let nodes =
                                membership.nodes().map(|(id, n)| (*id, n.clone())).collect();
                            let at = LogStamp {
                                index,
                                offset: 0,
                                proposed_at: m.state.clock,
                            };
                            configured(&mut m.state, at, &nodes, &membership.voter_ids().collect());
                        }
                        m.membership = StoredMembership::new(Some(entry.log_id), membership);
                        concerns = true;
                        Outcomes::default()
                    }
                    EntryPayload::Normal(batch) => {
                        let batch = batch.take()?;
                        let stamp = |offset| LogStamp {
                            index,
                            offset,
                            proposed_at: batch.proposed_at,
                        };
                        let who = batch
                            .by
                            .into_iter()
                            .map(Some)
                            .chain(std::iter::repeat(None));
                        let commands = batch.commands.into_iter().zip(who).zip(0..);
                        let state = &mut m.state;
                        Outcomes(
                            commands
                                .map(|((c, who), offset)| {
                                    let (outcome, touches) =
                                        apply_one(state, stamp(offset), who.as_deref(), c);
                                    concerns |= touches;
                                    outcome
                                })
                                .collect(),
                        )
                    }
                })
            })?;

            if let Some(responder) = responder {
                responder.send(outcomes);
            }
            self.applied.send_replace(index);
            if concerns {
                let now = self.with(|m| AgentUpdates::new(index, &m.state, &m.membership));
                self.decided.send_modify(|decided| decided.follow(now));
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
        self.save(meta, &snapshot)?;
        self.with(|m| {
            *m = Machine {
                state,
                applied: meta.last_log_id,
                membership: meta.last_membership.clone(),
            }
        });
        let index = meta.last_log_id.map_or(0, |id| id.index);
        self.applied.send_replace(index);
        let now = self.with(|m| AgentUpdates::new(index, &m.state, &m.membership));
        self.decided.send_replace(now);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let _one = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(load(&*self.disk)?.map(|(head, body)| Snapshot {
            meta: head.meta,
            snapshot: body,
        }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        // The copy shares most of its data with the original, and no lock is held while it is encoded and written.
        let (meta, state) = {
            let m = self.machine.read().unwrap_or_else(PoisonError::into_inner);
            let meta = SnapshotMeta {
                last_log_id: m.applied,
                last_membership: m.membership.clone(),
            };
            (meta, m.state.clone())
        };
        let this = self.clone();
        let built = spawn_blocking(move || {
            let body = state.encoded()?;
            this.save(&meta, &body)?;
            Ok(Snapshot {
                meta,
                snapshot: body,
            })
        });
        built.await.map_err(io::Error::other)?
    }
}
