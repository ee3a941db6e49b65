//! A leader that is frozen in the middle of an operation, and continues later with outdated
//! knowledge.

use std::time::{Duration, Instant};

use kctl_tests::Cluster;
use kctl_tests::process::{freeze, signal};
use kctl_tests::{plugins, until};
use serde_json::Value;

const NAME: &str = "steady";
/// Longer than every lease, every election timeout, and the silence after which a node counts as
/// lost.
const FREEZE_TIME: Duration = Duration::from_secs(20);
/// Three waves, each of which waits for `operation promote` before the next begins.
const WAVES: [&str; 6] = [
    "--waves",
    "1,50%,100%",
    "--max-parallel",
    "2",
    "--pause-after",
    "each",
];

/// The second wave of `step` in the status of an operation.
fn second_wave<'a>(operation: &'a Value, step: &str) -> &'a Value {
    let mut steps = operation["steps"].as_array().unwrap().iter();
    steps.find(|s| s["name"] == step && s["wave"] == 2).unwrap()
}

/// Freezes the leader during the second wave of `step`, resumes it after [`FREEZE_TIME`], and waits
/// for the operation to end.
fn freeze_in_the_second_wave(cluster: &Cluster, args: &[&str], step: &str) {
    let reloads_before: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|n| cluster.sighup_count(n))
        .collect();
    let output = cluster.kctl(&[args, &["--all-nodes", "--detach"], &WAVES].concat());
    assert_eq!(output.code, 0, "{output:?}");
    let id = output.stdout.trim().to_owned();
    let plan = cluster.wait_for_reason(&id, "CANARY_PAUSED");

    // The wave cannot end while one of its agents is frozen.
    let node_id = second_wave(&plan, step)["nodes"][0]["node"]
        .as_str()
        .unwrap();
    let agent_pid = cluster.node(node_id).agent_pid.clone();
    freeze(&agent_pid);
    cluster.promote(&id);
    until("the second wave", || {
        (second_wave(&cluster.operation(&id), step)["phase"] == "Running").then_some(())
    });

    // Freeze the leader in the middle of the wave, and let the agent continue.
    let old_leader = cluster.leader();
    freeze(&old_leader["pid"]);
    signal(&agent_pid, "CONT");
    let started_at = Instant::now();
    let new_leader = until("another leader", || {
        let leader = cluster.try_json(&["cluster", "status"])?["leader"].as_u64()?;
        (leader != old_leader["id"]).then_some(leader)
    });
    println!(
        "member {new_leader} led {:.1} s after member {} froze",
        started_at.elapsed().as_secs_f64(),
        old_leader["id"]
    );

    // The test needs the full time, so it waits for no condition.
    std::thread::sleep(FREEZE_TIME.saturating_sub(started_at.elapsed()));
    signal(&old_leader["pid"], "CONT");

    // The former leader wakes up while the last wave is still to come.
    until("the pause after the second wave", || {
        (cluster.operation(&id)["phase"] == "Paused").then_some(())
    });
    cluster.promote(&id);
    let operation = cluster.wait_until_ended(&id);
    assert_eq!(operation["phase"], "Succeeded", "{operation:#}");
    assert_eq!(
        operation["steps"].as_array().map(Vec::len),
        plan["steps"].as_array().map(Vec::len),
        "steps were added: {operation:#}"
    );

    for step in operation["steps"].as_array().unwrap() {
        assert_eq!(step["phase"], "Done", "{operation:#}");
    }
    for (node, reloads_before) in cluster.nodes().iter().zip(&reloads_before) {
        assert_eq!(
            cluster.sighup_count(node),
            reloads_before + 1,
            "{} was reloaded twice or not at all",
            node.id
        );
    }
    cluster.settle();
}

#[test]
fn a_frozen_leader_does_not_delay_or_repeat_a_rollout() {
    let cluster = Cluster::start(3, 8);
    let source = plugins::working(cluster.temp(), NAME, "1.0.0");
    freeze_in_the_second_wave(
        &cluster,
        &["plugin", "install", source.to_str().unwrap()],
        "enable",
    );
    assert_eq!(
        cluster.loaded_versions(NAME),
        vec![Some("1.0.0".to_owned()); 8]
    );

    freeze_in_the_second_wave(&cluster, &["plugin", "remove", NAME, "--yes"], "disable");
    assert_eq!(cluster.loaded_versions(NAME), vec![None; 8]);
    for node in &cluster.nodes() {
        assert!(cluster.plugin_files(node, NAME).is_empty());
    }
}
