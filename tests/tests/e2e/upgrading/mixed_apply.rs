//! `apply` while members of a released build and of this build share a cluster, and its history
//! after the upgrade.

use std::path::PathBuf;
use std::process::Command;

use kctl_protocol::level::FeatureLevel;
use kctl_tests::daemon::Daemon;
use kctl_tests::output::assert_contains;
use kctl_tests::pipeline::{Pipeline, parse_document};
use kctl_tests::{Cluster, exit_code, skip, until};

use super::mixed_members::{make_leader, stop_first_process_of};

const OLD_MEMBER: u64 = 2;
const NEW_MEMBER: u64 = 3;

fn replace_member(cluster: &Cluster, id: u64) -> Daemon {
    stop_first_process_of(cluster, id);
    let member = Daemon::member(&cluster.member_config(id));
    make_leader(cluster, id);
    member
}

/// A new leader can compare configurations once an agent has connected to it.
fn wait_for_agent(cluster: &Cluster) {
    until("an agent to answer", || {
        cluster.try_json(&["config", "list"])
    });
}

#[test]
#[ignore = "needs a released executable: KCTL_TEST_RELEASED=FILE; tests/scripts/soak builds them"]
fn apply_works_under_either_leader_and_can_be_undone_after_the_upgrade() {
    let Some(released_kctl) = std::env::var_os("KCTL_TEST_RELEASED").map(PathBuf::from) else {
        return skip("KCTL_TEST_RELEASED names no executable");
    };
    let help = Command::new(&released_kctl)
        .args(["apply", "--help"])
        .output()
        .unwrap();
    if !String::from_utf8_lossy(&help.stdout).contains("--prune-plugins") {
        println!("the apply of this release removes no plugins");
        return;
    }
    let cluster = Cluster::start_with_binary(&released_kctl, 3, 1, &["--no-restart"]);
    let pipeline = Pipeline(&cluster);
    pipeline.commit(1);
    pipeline.apply(&[]).ok();

    let read_level = || cluster.try_json(&["status"])?["cluster"]["feature_level"].as_u64();
    let has_history = read_level() >= Some(FeatureLevel::SIX.0.into());

    let _new_member = replace_member(&cluster, NEW_MEMBER);
    for (commit, leader) in [(2, OLD_MEMBER), (3, NEW_MEMBER)] {
        make_leader(&cluster, leader);
        wait_for_agent(&cluster);
        pipeline.commit(commit);
        let document = parse_document(&pipeline.apply(&["-o", "json"]), exit_code::SUCCESS);
        assert_eq!(document["revision"], commit);
        assert_eq!(document["operations"].as_array().unwrap().len(), 3);
        assert_eq!(!document["change"].is_null(), has_history, "{document:#}");
        pipeline.assert_deployed(commit);
    }

    let _other_members = [1, OLD_MEMBER].map(|id| replace_member(&cluster, id));
    until("the feature level of this build", || {
        (read_level()? == u64::from(FeatureLevel::SUPPORTED.0)).then_some(())
    });
    wait_for_agent(&cluster);
    let history = cluster.json(&["history"]).to_string();
    for line in [
        "gate 1.0.0 → 2.0.0",
        "gate 2.0.0 → 3.0.0",
        "extra-2 1.0.0 removed",
    ] {
        assert_contains(&history, line);
    }

    // Without a history, each step was a change of its own, and the removal was the last.
    cluster.kctl(&["undo", "--yes"]).ok();
    assert_eq!(cluster.loaded_versions("extra-2"), [Some("1.0.0".into())]);
}
