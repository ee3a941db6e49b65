//! Consensus over real TCP and real stores: acknowledged writes survive the loss of members.
//!
//! The members run only Raft, all in this process. `cluster.write(n)` registers a node with the
//! number `n`, so counting a member's nodes shows which writes it has.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

#[path = "../../../tests/turmoil/src/link.rs"]
mod link;
#[path = "raft_cluster/members.rs"]
mod members;
#[path = "raft_cluster/snapshots.rs"]
mod snapshots;
#[allow(dead_code, reason = "shared with the end-to-end tests")]
#[path = "../../../tests/src/wait.rs"]
mod wait;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kctl_net::network::{Network, Tcp, dialer};
use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_raft::{Consensus, ConsensusConfig, MemberAddress, Sled};
use kctl_state::state::Command;
use kctl_state::state::model::NodeFacts;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;

use wait::until_async as until;

/// A snapshot interval, in log entries, that the tests which use it never reach.
const NO_SNAPSHOTS: u64 = 1_000;
/// A snapshot interval for tests in which the log must be purged.
const FREQUENT_SNAPSHOTS: u64 = 50;

struct Member {
    consensus: Consensus,
    stop: CancellationToken,
    served: tokio::task::JoinHandle<()>,
}

struct Cluster {
    dir: TempDir,
    members: BTreeMap<u64, MemberAddress>,
    running: BTreeMap<u64, Member>,
    snapshot_every: u64,
    /// Election timeouts of members started from now on; `None`: the default.
    election_ms: Option<(u64, u64)>,
    network: Arc<dyn Network>,
}

impl Cluster {
    async fn start(size: u64, snapshot_every: u64) -> Self {
        let (mut cluster, listeners) = Self::prepare(size, snapshot_every).await;
        for (id, listener) in listeners {
            cluster.run(id, listener).await;
        }
        cluster
    }

    /// A cluster of which no member runs yet, and the listener of each member.
    async fn prepare(size: u64, snapshot_every: u64) -> (Self, Vec<(u64, TcpListener)>) {
        let mut members = BTreeMap::new();
        let mut listeners = Vec::new();
        for id in 1..=size {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let raft = format!("http://{}", listener.local_addr().unwrap());
            members.insert(
                id,
                MemberAddress {
                    raft,
                    ..MemberAddress::default()
                },
            );
            listeners.push((id, listener));
        }
        let dir = TempDir::new().unwrap();
        let running = BTreeMap::new();
        (
            Self {
                dir,
                members,
                running,
                snapshot_every,
                election_ms: None,
                network: Arc::new(Tcp),
            },
            listeners,
        )
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    async fn run(&mut self, id: u64, listener: TcpListener) {
        self.run_as(id, listener, self.members.clone()).await;
    }

    /// Runs a member of a cluster with these founders. Without any, it waits to join a cluster.
    async fn run_as(
        &mut self,
        id: u64,
        listener: TcpListener,
        founders: BTreeMap<u64, MemberAddress>,
    ) {
        let mut config = ConsensusConfig::new(id, self.path(id), founders);
        config.snapshot_every = self.snapshot_every;
        config.election_ms = self.election_ms.unwrap_or(config.election_ms);
        // A stopped member releases its store only when its last task has ended.
        let (consensus, service) = until("the store to be released", || async {
            match Consensus::open(config.clone(), &Sled, dialer(self.network.clone(), false)).await
            {
                Err(fault) if fault.code == Code::STORE_IN_USE => None,
                opened => Some(opened.unwrap()),
            }
        })
        .await;
        let stop = CancellationToken::new();
        let token = stop.clone();
        let served = tokio::spawn(async move {
            let server = tonic::transport::Server::builder().add_service(service);
            let incoming = TcpListenerStream::new(listener);
            server
                .serve_with_incoming_shutdown(incoming, async move { token.cancelled().await })
                .await
                .unwrap();
        });
        self.running.insert(
            id,
            Member {
                consensus,
                stop,
                served,
            },
        );
    }

    /// Starts a member that is not running, at its address and with whatever store it has.
    async fn restart(&mut self, id: u64) {
        let listener = self.listen(id).await;
        self.run(id, listener).await;
    }

    async fn listen(&self, id: u64) -> TcpListener {
        let address = self.members[&id]
            .raft
            .strip_prefix("http://")
            .unwrap()
            .to_owned();
        until("the port to be free", || {
            let address = address.clone();
            async move { TcpListener::bind(address).await.ok() }
        })
        .await
    }

    async fn stop(&mut self, id: u64) {
        let member = self.running.remove(&id).unwrap();
        member.consensus.shutdown().await;
        member.stop.cancel();
        member.served.abort();
        drop(member.consensus);
    }

    /// Waits until a running member leads, and returns its id.
    async fn leader(&self) -> u64 {
        until("a leader", || async {
            self.running
                .iter()
                .find(|(_, m)| m.consensus.watch_leadership().borrow().is_leader)
                .map(|(id, _)| *id)
        })
        .await
    }

    /// Proposes to the current leader until the write is acknowledged.
    async fn write(&self, n: u64) {
        until("a write to be acknowledged", || async {
            let leader = self.leader().await;
            let outcome = self.running[&leader]
                .consensus
                .propose(vec![register(n)])
                .await;
            matches!(outcome.as_deref(), Ok([Ok(_)])).then_some(())
        })
        .await;
    }
}

fn node(n: u64) -> NodeId {
    NodeId::parse(&format!("n{n}")).unwrap()
}

/// The write of these tests: it registers node `n`, so the number of nodes shows which writes a
/// member has.
fn register(n: u64) -> Command {
    let group = GroupName::parse("default").unwrap();
    Command::RegisterNode {
        node: node(n),
        group,
        nonce: "x".into(),
        boot: 1,
        facts: NodeFacts::default(),
    }
}

fn count_nodes(consensus: &Consensus) -> usize {
    consensus.with_state(|s| s.nodes.len())
}

/// Opens a member that must not start, once its former instance has released the store.
async fn expect_open_to_fail(config: ConsensusConfig) -> Code {
    until("the store to be released", || async {
        let opened = Consensus::open(config.clone(), &Sled, dialer(Arc::new(Tcp), false)).await;
        let code = opened.unwrap_err().code;
        (code != Code::STORE_IN_USE).then_some(code)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_leader_is_replaced_before_its_lease_expires() {
    let mut cluster = Cluster::start(3, NO_SNAPSHOTS).await;
    let leader = cluster.leader().await;
    // With these timeouts, followers would wait for the leader's heartbeats longer than the test
    // runs.
    cluster.election_ms = Some((60_000, 120_000));
    let followers: Vec<u64> = cluster
        .running
        .keys()
        .copied()
        .filter(|id| *id != leader)
        .collect();
    // Restart each follower with these timeouts. One write shows that it follows the leader again.
    for (written, id) in (1..).zip(followers) {
        cluster.stop(id).await;
        cluster.restart(id).await;
        cluster.write(id).await;
        let member = cluster.running[&id].consensus.clone();
        until("the follower to follow", || async {
            (count_nodes(&member) == written).then_some(())
        })
        .await;
    }

    // Only the followers' detection of the stopped leader can cause an election in time.
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    assert_ne!(cluster.leader().await, leader);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_the_loss_of_the_leader_and_a_full_restart() {
    let mut cluster = Cluster::start(3, NO_SNAPSHOTS).await;
    for n in 0..20 {
        cluster.write(n).await;
    }

    // Lose the leader, and write to the remaining majority.
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    for n in 20..30 {
        cluster.write(n).await;
    }

    // Stop the others too, and start all three again.
    let others: Vec<_> = cluster.running.keys().copied().collect();
    for id in others {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }

    // Look for the leader on each attempt, because it may have been replaced.
    let consensus = until("a confirmed read", || async {
        let consensus = cluster.running[&cluster.leader().await].consensus.clone();
        consensus
            .ensure_linearizable()
            .await
            .ok()
            .map(|_| consensus)
    })
    .await;
    assert_eq!(count_nodes(&consensus), 30);
    for member in cluster.running.values() {
        until("every member to catch up", || async {
            (count_nodes(&member.consensus) == 30).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_behind_the_purged_log_gets_a_snapshot() {
    let mut cluster = Cluster::start(3, FREQUENT_SNAPSHOTS).await;
    cluster.write(0).await;
    let leader = cluster.leader().await;
    let away = (1..=3).find(|id| *id != leader).unwrap();
    cluster.stop(away).await;

    // More entries than the log keeps behind a snapshot. They register the same seven nodes.
    let batches = 1_500_u64;
    for n in 0..batches {
        cluster.write(n % 7).await;
    }

    cluster.restart(away).await;
    let behind = cluster.running[&away].consensus.clone();
    until("the member to catch up", || async {
        (count_nodes(&behind) == 7).then_some(())
    })
    .await;
    until("the log's end to be applied", || async {
        (behind.applied_index() > batches).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_nothing_is_acknowledged_or_read() {
    let mut cluster = Cluster::start(3, NO_SNAPSHOTS).await;
    cluster.write(0).await;
    let leader = cluster.leader().await;
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    for id in others {
        cluster.stop(id).await;
    }

    let consensus = cluster.running[&leader].consensus.clone();
    until("the leader to notice", || async {
        (!consensus.watch_leadership().borrow().is_leader).then_some(())
    })
    .await;
    let read =
        tokio::time::timeout(Duration::from_millis(500), consensus.ensure_linearizable()).await;
    assert!(!matches!(read, Ok(Ok(()))), "read without a quorum");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_without_a_quorum_names_no_leader() {
    let mut cluster = Cluster::start(3, NO_SNAPSHOTS).await;
    cluster.write(0).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    for id in [follower, leader, follower % 3 + 1] {
        cluster.stop(id).await;
    }

    // Its store still has the vote for the former leader.
    cluster.restart(follower).await;
    let consensus = &cluster.running[&follower].consensus;
    until("the follower to read its vote", || async {
        (consensus.term() > 0).then_some(())
    })
    .await;
    assert_eq!(consensus.leader_url(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_callers_get_their_own_outcomes() {
    let cluster = Cluster::start(1, NO_SNAPSHOTS).await;
    let leader = cluster.leader().await;
    let consensus = cluster.running[&leader].consensus.clone();
    let calls = (0..200).map(|n| {
        let consensus = consensus.clone();
        async move {
            (
                n,
                consensus
                    .propose(vec![register(n), register(n)])
                    .await
                    .unwrap(),
            )
        }
    });

    // The calls share log entries, yet each gets two outcomes that name its own node.
    for (n, outcomes) in futures_util::future::join_all(calls).await {
        let text = format!("{outcomes:?}");
        assert_eq!(outcomes.len(), 2, "{text}");
        assert!(outcomes.iter().all(Result::is_ok), "{text}");
        assert!(text.contains(&format!("\"n{n}\"")), "{text}");
    }
    assert_eq!(count_nodes(&consensus), 200);
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    Truncated,
    BitsFlipped,
}

impl Damage {
    fn apply_to(self, file: &Path) {
        let mut bytes = std::fs::read(file).unwrap();
        // Zeros at the end hold no data, so damage there would prove nothing.
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        match self {
            Self::Truncated => bytes.truncate(used / 2),
            Self::BitsFlipped => {
                for byte in &mut bytes[used / 4..used / 2] {
                    *byte ^= 0x5a;
                }
            }
        }
        std::fs::write(file, bytes).unwrap();
    }
}

const STORES: [&str; 2] = ["raft-log", "state"];

fn copy_stores(data_dir: &Path) -> TempDir {
    let copy = TempDir::new().unwrap();
    for store in STORES {
        let target = copy.path().join(store);
        std::fs::create_dir(&target).unwrap();
        for file in std::fs::read_dir(data_dir.join(store)).unwrap().flatten() {
            if file.file_type().unwrap().is_file() {
                std::fs::copy(file.path(), target.join(file.file_name())).unwrap();
            }
        }
    }
    copy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_store_is_rejected_unless_it_has_every_write() {
    for damage in [Damage::Truncated, Damage::BitsFlipped] {
        // A snapshot after every 10 entries puts data into both stores.
        let mut cluster = Cluster::start(1, 10).await;
        for n in 0..60 {
            cluster.write(n).await;
        }
        cluster.stop(1).await;

        for store in STORES {
            let copy = copy_stores(&cluster.path(1));
            damage.apply_to(&copy.path().join(store).join("db"));
            let config = ConsensusConfig::new(1, copy.path().to_owned(), cluster.members.clone());
            match Consensus::open(config, &Sled, dialer(Arc::new(Tcp), false)).await {
                Err(fault) => {
                    assert_eq!(
                        fault.code,
                        Code::STORE_CORRUPT,
                        "{damage:?} {store}: {fault}"
                    );
                }
                // sled may have dropped a damaged tail without live data. The rest must be intact.
                Ok((consensus, _)) => {
                    until(&format!("all writes after {damage:?} {store}"), || async {
                        (count_nodes(&consensus) == 60).then_some(())
                    })
                    .await;
                    consensus.shutdown().await;
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_belongs_to_one_member_and_one_process() {
    let mut cluster = Cluster::start(1, NO_SNAPSHOTS).await;
    cluster.write(0).await;
    let config = ConsensusConfig::new(1, cluster.path(1), cluster.members.clone());
    assert_eq!(
        Consensus::open(config, &Sled, dialer(Arc::new(Tcp), false))
            .await
            .unwrap_err()
            .code,
        Code::STORE_IN_USE
    );

    cluster.stop(1).await;
    let other_member = ConsensusConfig::new(2, cluster.path(1), cluster.members.clone());
    assert_eq!(
        expect_open_to_fail(other_member).await,
        Code::MEMBER_ID_MISMATCH
    );
}
