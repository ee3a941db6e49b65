//! Members of a released build and of this build replicate to each other in one cluster.
//!
//! `KCTL_TEST_RELEASED` names the released `kctl`. `tests/scripts/soak` builds it from git.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use kctl_tests::cluster::{Cluster, kctl_binary};
use kctl_tests::daemon::Daemon;
use kctl_tests::process::stop;
use kctl_tests::{skip, until};

/// The member that runs this build. The other two keep the released one.
const NEW_MEMBER: u64 = 3;
/// Member 1 is never stopped: every command tries it first, and would lose time.
const OLD_MEMBER: u64 = 2;
/// A leader takes a snapshot every 2,000 entries, and keeps 500 entries before it. A member that
/// misses this many holds, of two entries each, can only catch up by a snapshot.
const HOLDS_BEYOND_THE_LOG: usize = 1_300;
const HOLDS_DURING_TRANSFERS: usize = 200;
/// The audit log keeps its newest 2,000 records, so it has at least this many holds.
const HOLDS_IN_AUDIT_LOG: usize = 900;

fn start_member(cluster: &Cluster, kctl: &Path, id: u64) -> Daemon {
    let mut command = Command::new(kctl);
    // This part of openraft logs the snapshots that a member installs.
    command.env("KCTL_LOG", "warn,openraft::core::sm=info");
    Daemon::start(command, "control-plane", &cluster.member_config(id))
}

pub(super) fn stop_first_process_of(cluster: &Cluster, id: u64) {
    stop(&cluster.members()[id as usize - 1]["pid"]);
}

/// Retries, because a member cannot take over before it has caught up.
pub(super) fn make_leader(cluster: &Cluster, id: u64) {
    until(&format!("member {id} to lead"), || {
        let transfer = cluster.kctl(&["cluster", "transfer-leader", &id.to_string()]);
        (transfer.code == 0).then_some(())
    });
    assert_eq!(cluster.leader_id(), id);
}

/// Holds and releases a node `count` times. Returns the reasons, which the audit log records.
fn write_holds(cluster: &Cluster, label: &str, count: usize) -> Vec<String> {
    let reasons: Vec<_> = (0..count).map(|n| format!("<{label} {n}>")).collect();
    for reason in &reasons {
        cluster.kctl(&["node", "hold", "kong-1", "-m", reason]).ok();
        cluster.kctl(&["node", "unhold", "kong-1"]).ok();
    }
    reasons
}

/// Makes the member the leader, so that the answers come from its own state.
fn assert_member_has_writes(cluster: &Cluster, id: u64, reasons: &[String]) {
    make_leader(cluster, id);
    cluster.kctl(&["audit", "verify"]).ok();
    let audit_log = cluster.kctl(&["audit", "-o", "jsonl"]).ok();
    for reason in reasons.iter().rev().take(HOLDS_IN_AUDIT_LOG) {
        assert!(audit_log.contains(reason), "member {id} lacks {reason}");
    }
}

/// Writes while member `id` is down, starts it with `kctl`, and checks that it got a snapshot.
fn catch_up_by_snapshot(cluster: &Cluster, kctl: &Path, id: u64) -> Daemon {
    let reasons = write_holds(cluster, &format!("without {id}"), HOLDS_BEYOND_THE_LOG);
    let sender = cluster.leader_id();
    let member = start_member(cluster, kctl, id);
    member.wait_for_log("Done install complete snapshot");
    assert_ne!(
        sender == NEW_MEMBER,
        id == NEW_MEMBER,
        "the builds must differ"
    );
    assert_member_has_writes(cluster, id, &reasons);
    member
}

#[test]
#[ignore = "needs a released executable: KCTL_TEST_RELEASED=FILE; tests/scripts/soak builds them"]
fn two_releases_exchange_snapshots_and_leadership_without_losing_a_write() {
    let Some(released_kctl) = std::env::var_os("KCTL_TEST_RELEASED").map(PathBuf::from) else {
        return skip("KCTL_TEST_RELEASED names no executable");
    };
    let cluster = Cluster::start_with_binary(&released_kctl, 3, 1, &["--no-restart"]);

    // An old leader sends its snapshot to the new member, which then leads.
    make_leader(&cluster, OLD_MEMBER);
    stop_first_process_of(&cluster, NEW_MEMBER);
    let _new_member = catch_up_by_snapshot(&cluster, &kctl_binary(), NEW_MEMBER);

    // The new leader sends its snapshot to an old member.
    stop_first_process_of(&cluster, OLD_MEMBER);
    let _old_member = catch_up_by_snapshot(&cluster, &released_kctl, OLD_MEMBER);

    // Leadership passes back and forth for as long as a client writes.
    let mut round_trips = 0;
    let reasons = thread::scope(|scope| {
        let writer = scope.spawn(|| write_holds(&cluster, "transfer", HOLDS_DURING_TRANSFERS));
        while !writer.is_finished() {
            make_leader(&cluster, NEW_MEMBER);
            make_leader(&cluster, OLD_MEMBER);
            round_trips += 1;
        }
        writer.join().unwrap()
    });
    println!("leadership went to the new member and back {round_trips} times");
    assert!(round_trips > 1, "no round trip ended during the writes");
    for id in 1..=3 {
        assert_member_has_writes(&cluster, id, &reasons);
    }
}
