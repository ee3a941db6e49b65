//! A snapshot reaches a member over a link that cuts it or is slow.
//!
//! `KCTL_TEST_SNAPSHOT_MB` sets its size, and `KCTL_TEST_SNAPSHOT_CUTS` how often it is cut.
//! `KCTL_TEST_SEED` repeats the places of the cuts.

use std::net::SocketAddr;

use kctl_net::connection::Io;
use kctl_net::network::{IoFuture, Listener};
use kctl_state::state::ClusterState;
use kctl_state::state::model::RequestRecord;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tonic::transport::Uri;

use super::link::{Condition, Link};
use super::*;

/// The member that needs the snapshot. The other two take turns as the leader.
const RECEIVER: u64 = 3;
const SNAPSHOT_INDEX: u64 = 100;
const RECORD_BYTES: usize = 1_000;
/// Heartbeats and votes are shorter, so they pass.
const FIRST_CUT: usize = 1_000;

/// The real network, with a link in front of one address.
#[derive(Debug)]
struct RelayedNetwork {
    address: Uri,
    link: Link,
}

impl Network for RelayedNetwork {
    fn connect(&self, uri: Uri) -> IoFuture<'static, Io> {
        if uri != self.address {
            return Tcp.connect(uri);
        }
        let link = self.link.clone();
        Box::pin(async move { Ok(link.relay(Tcp.connect(uri).await?)) })
    }

    fn listen(&self, address: SocketAddr) -> IoFuture<'static, Box<dyn Listener>> {
        Tcp.listen(address)
    }
}

fn read_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

/// By default, it is larger than the window of HTTP/2's flow control.
fn snapshot_bytes() -> usize {
    read_number("KCTL_TEST_SNAPSHOT_MB", 2) as usize * 1_000_000
}

fn build_large_state() -> ClusterState {
    let mut state = ClusterState::default();
    for number in 0..snapshot_bytes() / RECORD_BYTES {
        let record = RequestRecord {
            body: "x".repeat(RECORD_BYTES),
            operation: Default::default(),
        };
        state.requests.insert(number.to_string(), record);
    }
    state
}

/// Starts two members with a large state, and the receiver without it behind `link`.
async fn start_behind(link: &Link) -> Cluster {
    let (mut cluster, listeners) = Cluster::prepare(3, NO_SNAPSHOTS).await;
    cluster.network = Arc::new(RelayedNetwork {
        address: cluster.members[&RECEIVER].raft.parse().unwrap(),
        link: link.clone(),
    });
    for (id, listener) in listeners {
        let path = cluster.path(id);
        let seeded = if id == RECEIVER {
            kctl_raft::seed(&path, id, &cluster.members, 1, &ClusterState::default())
        } else {
            kctl_raft::seed(
                &path,
                id,
                &cluster.members,
                SNAPSHOT_INDEX,
                &build_large_state(),
            )
        };
        seeded.unwrap();
        cluster.run(id, listener).await;
    }
    cluster
}

async fn change_leader(cluster: &Cluster) {
    let former = cluster.leader().await;
    let successor = if former == 1 { 2 } else { 1 };
    until("another leader", || async {
        if cluster.leader().await == successor {
            return Some(());
        }
        let consensus = &cluster.running[&former].consensus;
        consensus.transfer_leadership(successor).await.ok()?;
        None
    })
    .await;
}

/// Writes once more, which a member whose Raft has ended would miss.
async fn wait_for_equal_states(cluster: &Cluster) {
    cluster.write(0).await;
    for member in cluster.running.values() {
        until("the last write to arrive", || async {
            (count_nodes(&member.consensus) == 1).then_some(())
        })
        .await;
    }
    let received = cluster.running[&RECEIVER].consensus.capture().state;
    for (id, member) in &cluster.running {
        // Not `assert_eq!`, which would print megabytes.
        assert!(member.consensus.capture().state == received, "member {id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_survives_cut_snapshots_and_changes_of_the_leader() {
    let seed = read_number("KCTL_TEST_SEED", rand::random());
    println!("KCTL_TEST_SEED={seed}");
    let mut rng = SmallRng::seed_from_u64(seed);
    let link = Link::default();
    link.state().condition = Condition::Cutting {
        after_bytes: FIRST_CUT,
    };
    let cluster = start_behind(&link).await;

    for _ in 0..read_number("KCTL_TEST_SNAPSHOT_CUTS", 4) {
        let after_bytes = rng.random_range(FIRST_CUT..snapshot_bytes());
        link.state().condition = Condition::Cutting { after_bytes };
        let cuts = link.state().cut_streams;
        until("a cut", || async {
            (link.state().cut_streams > cuts).then_some(())
        })
        .await;

        // If the next attempt still runs when the leader changes, the sender cancels it.
        let carried = link.state().carried_bytes;
        until("the next attempt", || async {
            (link.state().carried_bytes > carried + FIRST_CUT).then_some(())
        })
        .await;
        change_leader(&cluster).await;
    }
    assert!(cluster.running[&RECEIVER].consensus.applied_index() < SNAPSHOT_INDEX);

    link.state().condition = Condition::Healthy;
    wait_for_equal_states(&cluster).await;
    println!("{} cuts", link.state().cut_streams);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_sent_only_once_over_a_slow_link() {
    let link = Link::default();
    link.state().condition = Condition::Slow {
        bytes_per_second: 3_000_000 / 8,
    };
    let cluster = start_behind(&link).await;
    wait_for_equal_states(&cluster).await;

    let copies = link.state().carried_bytes as f64 / snapshot_bytes() as f64;
    println!("the link has carried {copies:.2} times the size");
    // Field names and heartbeats add a little.
    assert!((1.0..1.2).contains(&copies));
}
