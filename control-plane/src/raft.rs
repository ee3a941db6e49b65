//! Consensus: an ordered, durable log of commands that every member applies identically.
//!
//! Only this file and those in `raft/` name openraft or sled. The rest of the member uses [`Consensus`].

mod append;
mod batch;
mod catch_up;
mod disk;
mod failover;
mod introduction;
mod journal;
mod log;
mod machine;
mod membership;
mod network;
mod propose;
mod read;
mod roster;
mod seed;
mod service;
mod types;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kctl_net::network::Dialer;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::raft::raft_service_server::RaftServiceServer;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Config, Instant as _, Raft, ServerState, SnapshotPolicy, TokioInstant};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::state::ClusterState;
use catch_up::CatchUp;
pub use disk::{Disk, DiskWrite, Disks, Record, Sled};
use failover::Failover;
use introduction::Introduction;
use log::LogStore;
pub use machine::AgentUpdates;
use machine::StateMachine;
pub(crate) use network::PEER_TIMEOUTS;
use propose::Proposal;
pub use propose::ProposeError;
use read::ReadBarrier;
use roster::Roster;
pub use seed::seed;
pub use service::RaftRpc;
use types::TypeConfig;
pub use types::{MemberAddress, Outcome};

const HEARTBEAT_MS: u64 = 250;
const ELECTION_MIN_MS: u64 = 1_000;
const ELECTION_MAX_MS: u64 = 2_000;
/// Entries between two snapshots; about as many are applied again after a restart.
const SNAPSHOT_EVERY: u64 = 2_000;
/// Entries that the log keeps behind a snapshot, for members that lag slightly.
const KEPT_ENTRIES: u64 = 500;
/// Time limit for sending a snapshot: a large one takes minutes on a slow connection. The connection's keep-alive
/// detects a peer that is gone.
const SNAPSHOT_MS: u64 = 600_000;

#[derive(Clone, Debug)]
pub struct ConsensusConfig {
    pub id: u64,
    pub data_dir: PathBuf,
    /// The members that a new cluster starts with; empty for a member that waits to join a running cluster.
    pub members: BTreeMap<u64, MemberAddress>,
    /// Shortest and longest election timeout in milliseconds.
    pub election_ms: (u64, u64),
    pub snapshot_every: u64,
}

impl ConsensusConfig {
    pub fn new(id: u64, data_dir: PathBuf, members: BTreeMap<u64, MemberAddress>) -> Self {
        Self {
            id,
            data_dir,
            members,
            election_ms: (ELECTION_MIN_MS, ELECTION_MAX_MS),
            snapshot_every: SNAPSHOT_EVERY,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<u64>,
    /// This member leads, and a quorum confirmed it within the last election timeout.
    pub is_leader: bool,
}

#[derive(Clone, Debug)]
pub struct MemberInfo {
    pub address: MemberAddress,
    pub voter: bool,
    /// Highest log index that the member is known to have. Only the leader knows it.
    pub matched: Option<u64>,
    pub reachable: Option<bool>,
}

/// The state at one log index.
#[derive(Clone, Debug)]
pub struct StateAtIndex {
    pub index: u64,
    pub state: ClusterState,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    id: u64,
    raft: Raft<TypeConfig, StateMachine>,
    machine: StateMachine,
    proposals: mpsc::Sender<Proposal>,
    reads: ReadBarrier,
    catch_up: CatchUp,
    roster: Arc<Roster>,
    leadership: watch::Receiver<Leadership>,
    /// Index of the last entry that the log had when this member started.
    stored_index: u64,
    /// Cancelled when this member shuts down.
    ended: CancellationToken,
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Consensus {
    /// Opens the member's store and joins its cluster. With an empty store, the member starts the cluster that its
    /// configuration describes, or waits to join a running one. The caller must serve the returned service on the
    /// member's raft address, and end the member when [`Self::rejected`] returns.
    ///
    /// # Errors
    /// `STORE_CORRUPT`, `STORE_IN_USE`, `MEMBER_ID_MISMATCH`, `MEMBER_ID_REUSED`, `MEMBER_REMOVED`, `FEATURE_LEVEL`.
    pub async fn open(
        config: ConsensusConfig,
        disks: &dyn Disks,
        dialer: Dialer,
    ) -> Result<(Self, RaftServiceServer<RaftRpc>), Fault> {
        let log_dir = config.data_dir.join("raft-log");
        let state_dir = config.data_dir.join("state");
        let log_disk = disks.open_log(&log_dir)?;
        let state_disk = disks.open(&state_dir)?;
        claim(&*state_disk, &state_dir, config.id)?;

        // The snapshot comes first: it may have a higher level, with which the log only looks damaged.
        let machine = StateMachine::open(&state_dir, state_disk.clone())?;
        let log = LogStore::open(&log_dir, log_disk)?;
        let stored_index = log.last_index();

        let internal = |what: &str, e: &dyn std::fmt::Display| {
            Fault::new(Code::INTERNAL, format!("{what}: {e}"))
        };
        let raft_config = Config {
            cluster_name: "kctl".into(),
            heartbeat_interval: HEARTBEAT_MS,
            election_timeout_min: config.election_ms.0,
            election_timeout_max: config.election_ms.1,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_every),
            max_in_snapshot_log_to_keep: KEPT_ENTRIES,
            install_snapshot_timeout: SNAPSHOT_MS,
            enable_pre_vote: Some(true),
            // A restarted leader must be elected again. If it continued in its old term, it would not know how far it
            // had committed, and its linearizable reads could miss writes that it had acknowledged.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        let raft_config = raft_config
            .validate()
            .map_err(|e| internal("raft configuration", &e))?;

        machine.is_member()?;
        let roster = Arc::new(Roster::open(
            &state_dir,
            &state_disk,
            config.id,
            log.is_empty(),
        )?);
        let network = network::Network {
            dialer: dialer.clone(),
            machine: machine.clone(),
            roster: roster.clone(),
        };
        let raft = Raft::new(
            config.id,
            Arc::new(raft_config),
            network.clone(),
            log.clone(),
            machine.clone(),
        )
        .await
        .map_err(|e| internal("raft", &e))?;

        let pristine = !raft
            .is_initialized()
            .await
            .map_err(|e| internal("raft", &e))?;
        let founders = if pristine {
            config.members
        } else {
            BTreeMap::new()
        };
        let introduction = Introduction {
            raft: raft.clone(),
            network: network.clone(),
        };
        // One of several founders has to ask the others first, and they have to reach it for that.
        if founders.len() <= 1 {
            introduction.take_part(&founders).await?;
        }

        let (leadership, led) = watch::channel(Leadership::default());
        tokio::spawn(watch_leadership(
            raft.clone(),
            leadership,
            Duration::from_millis(config.election_ms.1),
        ));
        let proposals = propose::start(raft.clone());
        let reads = ReadBarrier::of_leader(raft.clone(), &machine);
        let catch_up = CatchUp::start(raft.clone(), network, reads.clone());
        let ended = CancellationToken::new();
        let lost = Arc::new(Notify::new());
        let succession = Failover {
            raft: raft.clone(),
            dialer,
            lost: lost.clone(),
        };
        tokio::spawn(
            ended
                .clone()
                .run_until_cancelled_owned(succession.replace_lost()),
        );
        tokio::spawn(
            ended
                .clone()
                .run_until_cancelled_owned(introduction.run(founders)),
        );
        tokio::spawn(
            ended
                .clone()
                .run_until_cancelled_owned(log.keep_committed(machine.watch_applied())),
        );

        let service = RaftServiceServer::new(RaftRpc {
            raft: raft.clone(),
            reads: reads.clone(),
            epoch: machine.epoch_only(),
            roster: roster.clone(),
            lost,
            ended: ended.clone(),
        })
        .max_decoding_message_size(network::MAX_MESSAGE)
        .max_encoding_message_size(network::MAX_MESSAGE);
        Ok((
            Self {
                id: config.id,
                raft,
                machine,
                proposals,
                reads,
                catch_up,
                roster,
                leadership: led,
                stored_index,
                ended,
            },
            service,
        ))
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn term(&self) -> u64 {
        self.leadership.borrow().term
    }

    pub fn applied_index(&self) -> u64 {
        *self.machine.watch_applied().borrow()
    }

    /// Whether the state lacks entries that were on disk at the start. A member applies the last ones only after a leader has
    /// confirmed them, or drops them if the leader has others.
    pub fn is_replaying(&self) -> bool {
        let applied = self.applied_index();
        let kept = || {
            self.raft
                .metrics()
                .borrow_watched()
                .last_log_index
                .unwrap_or(u64::MAX)
        };
        applied < self.stored_index && applied < kept()
    }

    /// Waits until [`Self::with_state`] shows every write that was acknowledged before this call.
    ///
    /// # Errors
    /// `NOT_LEADER` if this member does not lead, or if no quorum confirmed that it does.
    pub async fn linearizable(&self) -> Result<(), Fault> {
        self.reads.pass().await.map(drop)
    }

    pub fn with_state<R>(&self, read: impl FnOnce(&ClusterState) -> R) -> R {
        self.machine.with_state(read)
    }

    /// A copy of the state, and the index of the last entry in it.
    pub fn capture(&self) -> StateAtIndex {
        self.machine.capture()
    }

    /// Changes that may concern agents.
    pub fn watch_decided(&self) -> watch::Receiver<AgentUpdates> {
        self.machine.watch_decided()
    }

    /// Index of the latest applied entry.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.machine.watch_applied()
    }

    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns once this member does not lead, or has lost its quorum. Cancel-safe.
    pub async fn deposed(&self) {
        drop(self.watch_leadership().wait_for(|l| !l.is_leader).await);
    }

    /// Must not be called while the state is being read.
    pub fn members(&self) -> BTreeMap<u64, MemberInfo> {
        // The cluster may have been encrypted after its members were configured.
        let is_encrypted = self.with_state(|s| s.access.required);
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let replication = metrics.replication.as_ref();
        let heard = metrics.heartbeat.as_ref();
        let nodes = membership.nodes().map(|(id, address)| {
            let matched = replication
                .and_then(|r| r.get(id))
                .and_then(|l| l.as_ref())
                .map(|l| l.index);
            let reachable = heard.and_then(|h| h.get(id)).map(|at| {
                at.as_ref().is_some_and(|at| {
                    TokioInstant::now() - **at < Duration::from_millis(3 * ELECTION_MAX_MS)
                })
            });
            let address = if is_encrypted {
                address.clone().encrypted()
            } else {
                address.clone()
            };
            let info = MemberInfo {
                address,
                voter: voters.contains(id),
                matched,
                reachable,
            };
            (*id, info)
        });
        nodes.collect()
    }

    /// Writes a snapshot of the current state, regardless of the snapshot policy. Returns when it is on disk.
    ///
    /// # Errors
    /// `INTERNAL` if the member is shutting down.
    pub async fn snapshot(&self) -> Result<(), Fault> {
        let internal = |e: &dyn std::fmt::Display| {
            Fault::new(Code::INTERNAL, format!("cannot write a snapshot: {e}"))
        };
        let applied = self.applied_index();
        self.raft
            .trigger()
            .snapshot()
            .await
            .map_err(|e| internal(&e))?;
        let covers = |m: &openraft::RaftMetrics<TypeConfig>| {
            m.snapshot.is_some_and(|id| id.index >= applied)
        };
        self.raft
            .wait(None)
            .metrics(covers, "a snapshot")
            .await
            .map_err(|e| internal(&e))?;
        Ok(())
    }

    pub async fn shutdown(&self) {
        self.ended.cancel();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
    }
}

/// Binds the store to one member id, permanently.
fn claim(disk: &dyn Disk, path: &Path, id: u64) -> Result<(), Fault> {
    let unreadable = |e| disk::corrupt(path, e);
    match disk.scan(b"member").map_err(unreadable)?.into_iter().next() {
        None => disk
            .write(vec![DiskWrite::Put(b"member".to_vec(), id.to_be_bytes().to_vec())])
            .map_err(unreadable),
        Some((_, owner)) if owner == id.to_be_bytes() => Ok(()),
        Some(_) => Err(Fault::new(
            Code::MEMBER_ID_MISMATCH,
            format!("the store in {} belongs to another member", path.display()),
        )
        .hint("start the member with the id that it had when the store was created; ids are never reused")),
    }
}

/// Turns the library's metrics into [`Leadership`]. It also checks regularly, because a leader that loses contact to
/// its quorum changes no metric.
async fn watch_leadership(
    raft: Raft<TypeConfig, StateMachine>,
    out: watch::Sender<Leadership>,
    election_timeout: Duration,
) {
    let mut metrics = raft.metrics();
    loop {
        let now = {
            let m = metrics.borrow_and_update();
            let alone = m.membership_config.membership().voter_ids().count() == 1;
            let confirmed = m
                .last_quorum_acked
                .as_ref()
                .is_some_and(|at| TokioInstant::now() - **at < election_timeout);
            let leading = m.state == ServerState::Leader;
            let is_leader = leading && m.running_state.is_ok() && (alone || confirmed);
            // A leader without confirmation may already have a successor, but does not know which member it is.
            let leader = m.current_leader.filter(|_| is_leader || !leading);
            Leadership {
                term: m.current_term,
                leader,
                is_leader,
            }
        };
        let leads = now.is_leader;
        out.send_if_modified(|old| {
            let changed = *old != now;
            *old = now;
            changed
        });
        let pause = if leads {
            election_timeout / 4
        } else {
            election_timeout * 4
        };
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { break },
            () = out.closed() => break,
            () = tokio::time::sleep(pause) => {}
        }
    }
}
