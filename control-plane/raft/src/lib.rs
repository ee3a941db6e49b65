//! Consensus: an ordered, durable log of commands that every member applies identically.
//!
//! Only this crate names openraft or sled. The rest of a member uses [`Consensus`].
//!
//! - `startup` opens the stores and starts the tasks.
//! - A write is batched (`propose`), stored (`log`, `journal`, `disk`), sent to the other members
//!   (`network`, `append`, `service`, `wire`) and applied (`machine`).
//! - A read first waits for all acknowledged writes: `read` on the leader, `catch_up` anywhere.
//! - `format_migration` purges the entries that an earlier release wrote.
//! - `leadership` publishes who leads, and `failover` replaces a leader whose process has ended.
//! - The `roster` records which store on disk each member has, and members exchange it in their
//!   `introduction`. That keeps out a member that has lost its store, and with it its votes.
//!
//! A public method that awaits openraft returns a boxed future. The body of an `async fn` is
//! compiled in each crate that awaits it, and with it all the generic code that it calls.
//!
//! May use: `kctl-protocol`, `kctl-net`, `kctl-state`.

mod append;
mod batch;
mod catch_up;
mod clock;
mod disk;
mod disks;
mod failover;
mod format_migration;
mod introduction;
mod journal;
mod leadership;
mod log;
mod machine;
mod membership;
mod network;
mod propose;
mod read;
mod roster;
mod seed;
mod service;
mod startup;
mod types;
mod wire;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use kctl_state::state::ClusterState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::WaitError;
use openraft::{Config, Instant as _, Raft, RaftMetrics, SnapshotPolicy, TokioInstant};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use catch_up::CatchUp;
use machine::StateMachine;
use propose::Proposal;
use read::ReadBarrier;
use roster::Roster;
use types::TypeConfig;

pub use disk::{Disk, DiskWrite, KeyValue};
pub use disks::{Disks, Sled};
pub use leadership::Leadership;
pub use machine::AgentUpdates;
pub use network::PEER_TIMEOUTS;
pub use propose::ProposeError;
pub use seed::seed;
pub use service::RaftRpc;
pub use types::{ApplyOutcome, MemberAddress};

/// A follower misses four heartbeats before it may start an election.
const HEARTBEAT_MS: u64 = 250;
const ELECTION_MIN_MS: u64 = 1_000;
const ELECTION_MAX_MS: u64 = 2_000;
/// The leader shows a member as unreachable if it has not answered for this long.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(3 * ELECTION_MAX_MS);
/// Entries between two snapshots; about as many are applied again after a restart.
pub const SNAPSHOT_EVERY: u64 = 2_000;
/// Time limit for installing a snapshot, on top of the time that its transfer may take. The
/// connection's keep-alive detects a peer that is gone.
const SNAPSHOT_MS: u64 = 600_000;
/// How long a member waits for a snapshot that it has asked for, before it asks again.
const SNAPSHOT_RETRY: Duration = Duration::from_millis(500);

/// The two stores in a member's data directory.
const LOG_DIR: &str = "raft-log";
const STATE_DIR: &str = "state";
/// Key of the record with the id of the member that owns a store.
const OWNER_KEY: &[u8] = b"member";

#[derive(Clone, Debug)]
pub struct ConsensusConfig {
    pub id: u64,
    pub data_dir: PathBuf,
    /// The members that a new cluster starts with; empty for a member that waits to join a running
    /// cluster.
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

    fn to_openraft(&self) -> Result<Config, Fault> {
        let config = Config {
            cluster_name: "kctl".into(),
            heartbeat_interval: HEARTBEAT_MS,
            election_timeout_min: self.election_ms.0,
            election_timeout_max: self.election_ms.1,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            // A member that lags only slightly needs no snapshot.
            max_in_snapshot_log_to_keep: self.snapshot_every / 4,
            install_snapshot_timeout: SNAPSHOT_MS,
            enable_pre_vote: Some(true),
            // A restarted leader must be elected again. If it continued in its old term, it would
            // not know how far it had committed, and its linearizable reads could miss writes that
            // it had acknowledged.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        config
            .validate()
            .map_err(|error| internal_fault("raft configuration", error))
    }
}

/// A member as Raft's configuration and replication see it.
#[derive(Clone, Debug)]
pub struct MemberInfo {
    pub address: MemberAddress,
    pub voter: bool,
    /// Highest log index that the member is known to have. Only the leader knows it.
    pub matched: Option<u64>,
    /// Whether the member answered a recent heartbeat. Only the leader knows it.
    pub reachable: Option<bool>,
}

/// The state at one log index.
#[derive(Clone, Debug)]
pub struct StateAtIndex {
    pub index: u64,
    pub state: ClusterState,
}

/// The handle to this member's part of the consensus. Cheap to clone.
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
    /// Where the log on disk ended when this member started.
    last_index_at_start: u64,
    /// Cancelled when this member shuts down.
    shutdown: CancellationToken,
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Consensus {
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The time of the cluster's clock.
    pub fn now(&self) -> Timestamp {
        self.machine.clock.now()
    }

    /// Makes this member's time that of the cluster. The leader calls it before it reads the clock.
    pub fn lead_clock(&self) {
        self.machine.clock.lead();
    }

    pub fn term(&self) -> u64 {
        self.leadership.borrow().term
    }

    pub fn applied_index(&self) -> u64 {
        *self.machine.watch_applied().borrow()
    }

    /// Whether the state lacks entries that were on disk at the start. A member applies the last
    /// ones only after a leader has confirmed them, or drops them if the leader has others.
    pub fn is_replaying(&self) -> bool {
        let applied = self.applied_index();
        if applied >= self.last_index_at_start {
            return false;
        }
        // If a leader has dropped those entries, the replay ends at the log's present end.
        let last_log_index = self.raft.metrics().borrow_watched().last_log_index;
        let has_applied_whole_log = last_log_index.is_some_and(|last| applied >= last);
        !has_applied_whole_log
    }

    /// Waits until [`Self::with_state`] shows every write that was acknowledged before this call,
    /// in the current format.
    ///
    /// # Errors
    /// `NOT_LEADER` if this member does not lead, or if no quorum confirmed that it does.
    pub async fn ensure_linearizable(&self) -> Result<(), Fault> {
        self.reads.wait_for_read_index().await?;
        if self.with_state(ClusterState::needs_migration) {
            // Another leader's migration ends this wait too, so confirm this one again.
            self.wait_until(|state| !state.needs_migration()).await;
            self.reads.wait_for_read_index().await?;
        }
        Ok(())
    }

    /// Reads the local state under its lock, so `read` must not call this again. The state may lag
    /// behind the cluster; see [`Self::ensure_linearizable`].
    pub fn with_state<R>(&self, read: impl FnOnce(&ClusterState) -> R) -> R {
        self.machine.with_state(read)
    }

    /// Waits until `is_ready` holds for the state, or Raft stops.
    pub async fn wait_until(&self, is_ready: impl Fn(&ClusterState) -> bool) {
        let mut applied = self.watch_applied();
        while !self.with_state(&is_ready) && applied.changed().await.is_ok() {}
    }

    /// A copy of the state, and the index of the last entry in it.
    pub fn capture(&self) -> StateAtIndex {
        self.machine.capture()
    }

    /// Changes that may concern agents.
    pub fn watch_agent_updates(&self) -> watch::Receiver<AgentUpdates> {
        self.machine.watch_agent_updates()
    }

    /// Index of the latest applied entry.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.machine.watch_applied()
    }

    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    pub fn is_leader(&self) -> bool {
        self.leadership.borrow().is_leader
    }

    /// gRPC URL of the leader, if one is known.
    pub fn leader_url(&self) -> Option<String> {
        let leader = self.leadership.borrow().leader?;
        self.members()
            .get(&leader)
            .map(|member| member.address.grpc.clone())
    }

    /// Returns once this member does not lead, or has lost its quorum. Cancel-safe.
    pub async fn wait_until_deposed(&self) {
        drop(self.watch_leadership().wait_for(|l| !l.is_leader).await);
    }

    /// The members in Raft's configuration. It locks the state, so do not call it inside
    /// [`Self::with_state`].
    pub fn members(&self) -> BTreeMap<u64, MemberInfo> {
        // The cluster may have been encrypted after its members were configured.
        let is_encrypted = self.with_state(|s| s.access.required);
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let replication = metrics.replication.as_ref();
        let heartbeats = metrics.heartbeat.as_ref();

        let nodes = membership.nodes().map(|(id, address)| {
            let matched = replication
                .and_then(|by_member| *by_member.get(id)?)
                .map(|log_id| log_id.index);
            let reachable = match heartbeats.and_then(|by_member| by_member.get(id)) {
                Some(Some(answered_at)) => {
                    Some(TokioInstant::now() - **answered_at < UNREACHABLE_AFTER)
                }
                // The member has never answered.
                Some(None) => Some(false),
                // Only the leader sends heartbeats.
                None => None,
            };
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

    /// Writes a snapshot of the current state, unless there is one. Returns when it is on disk.
    ///
    /// # Errors
    /// `INTERNAL` if the member is shutting down.
    pub fn write_snapshot(&self) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            let failed = |error: &dyn Display| internal_fault("cannot write a snapshot", error);
            let applied = self.applied_index();
            let is_written = |metrics: &RaftMetrics<TypeConfig>| {
                metrics.snapshot.is_some_and(|id| id.index >= applied)
            };
            // Raft ignores the trigger while it writes an earlier snapshot, so repeat it.
            while !is_written(&self.raft.metrics().borrow_watched()) {
                self.raft
                    .trigger()
                    .snapshot()
                    .await
                    .map_err(|error| failed(&error))?;
                let wait = self.raft.wait(Some(SNAPSHOT_RETRY));
                if let Err(error @ WaitError::ShuttingDown) =
                    wait.metrics(is_written, "a snapshot").await
                {
                    return Err(failed(&error));
                }
            }
            Ok(())
        })
    }

    /// Stops Raft, after a snapshot. A later release then has no entries of this format to replay.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.shutdown.cancel();
            // Before the migration, the earlier release must still find its own snapshot.
            if self.with_state(ClusterState::has_current_data)
                && let Err(fault) = self.write_snapshot().await
            {
                tracing::warn!(%fault, "the next start applies the log again");
            }
            if let Err(error) = self.raft.shutdown().await {
                tracing::warn!(%error, "raft did not shut down cleanly");
            }
        })
    }
}

/// Binds the store to one member id, permanently.
fn claim_store(disk: &dyn Disk, path: &Path, id: u64) -> Result<(), Fault> {
    let records = disk
        .scan(OWNER_KEY)
        .map_err(|error| disk::corrupt(path, error))?;
    let Some((_, owner)) = records.first() else {
        let claim = DiskWrite::Put(OWNER_KEY.to_vec(), id.to_be_bytes().to_vec());
        return disk
            .write(vec![claim])
            .map_err(|error| disk::corrupt(path, error));
    };
    if *owner == id.to_be_bytes() {
        return Ok(());
    }
    let message = format!("the store in {} belongs to another member", path.display());
    Err(Fault::new(Code::MEMBER_ID_MISMATCH, message).hint(
        "start the member with the id that it had when the store was created; ids are never reused",
    ))
}

fn internal_fault(context: &str, error: impl Display) -> Fault {
    Fault::new(Code::INTERNAL, format!("{context}: {error}"))
}
