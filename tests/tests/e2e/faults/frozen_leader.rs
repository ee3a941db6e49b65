//! A leader that is frozen in the middle of an operation, and continues later with outdated knowledge.

use std::time::{Duration, Instant};

use kctl_tests::Cluster;
use kctl_tests::process::{hold, signal};
use kctl_tests::{plugins, until};
use serde_json::Value;

const NAME: &str = "steady";
/// Longer than every lease, every election timeout, and the silence after which a node counts as lost.
const FROZEN: Duration = Duration::from_secs(20);
const WAVES: [&str; 6] = [
    "--waves",
    "1,50%,100%",
    "--max-parallel",
    "2",
    "--pause-after",
    "each",
];

fn steps<'a>(view: &'a Value, name: &str) -> Vec<&'a Value> {
    view["steps"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|s| s["name"] == name)
        .collect()
}

/// Freezes the leader during the second wave of `step`, resumes it after [`FROZEN`], and waits for the operation to
/// end.
fn freeze_in_the_second_wave(cluster: &Cluster, args: &[&str], step: &str) {
    let before: Vec<_> = cluster.nodes().iter().map(|n| cluster.hups(n)).collect();
    let ran = cluster.kctl(&[args, &["--all-nodes", "--detach"], &WAVES].concat());
    assert_eq!(ran.code, 0, "{ran:?}");
    let id = ran.out.trim().to_owned();
    let planned = cluster.waits_for(&id, "CANARY_PAUSED");

    // The wave cannot end while one of its agents is held.
    let second = |view: &Value| {
        steps(view, step)
            .into_iter()
            .find(|s| s["wave"] == 2)
            .unwrap()
            .clone()
    };
    let slow =
        cluster.node(second(&planned)["nodes"][0]["node"].as_str().unwrap())["agent_pid"].clone();
    hold(&slow);
    cluster.promote(&id);
    until("the second wave", || {
        (second(&cluster.operation(&id))["phase"] == "Running").then_some(())
    });
    let frozen = cluster.leader();
    hold(&frozen["pid"]);
    signal(&slow, "CONT");
    let begun = Instant::now();
    let next = until("another leader", || {
        let leader = cluster.try_json(&["cluster", "status"])?["leader"].as_u64()?;
        (leader != frozen["id"]).then_some(leader)
    });
    println!(
        "member {next} led {:.1} s after member {} froze",
        begun.elapsed().as_secs_f64(),
        frozen["id"]
    );
    // The test needs the full time, so it waits for no condition.
    std::thread::sleep(FROZEN.saturating_sub(begun.elapsed()));
    signal(&frozen["pid"], "CONT");

    // The former leader wakes up while the last wave is still to come.
    until("the pause after the second wave", || {
        (cluster.operation(&id)["phase"] == "Paused").then_some(())
    });
    cluster.promote(&id);
    let view = cluster.wait_ended(&id);
    assert_eq!(view["phase"], "Succeeded", "{view:#}");
    assert_eq!(
        view["steps"].as_array().map(Vec::len),
        planned["steps"].as_array().map(Vec::len),
        "steps were added: {view:#}"
    );
    for step in view["steps"].as_array().unwrap() {
        assert_eq!(step["phase"], "Done", "{view:#}");
    }
    for (node, before) in cluster.nodes().iter().zip(&before) {
        assert_eq!(
            cluster.hups(node),
            before + 1,
            "{} was reloaded twice or not at all",
            node["id"]
        );
    }
    cluster.settle();
}

#[test]
fn a_frozen_leader_does_not_delay_or_repeat_a_rollout() {
    let cluster = Cluster::start(3, 8);
    let source = plugins::good(cluster.temp(), NAME, "1.0.0");
    freeze_in_the_second_wave(
        &cluster,
        &["plugin", "install", source.to_str().unwrap()],
        "enable",
    );
    assert_eq!(cluster.loaded_on(NAME), vec![Some("1.0.0".to_owned()); 8]);
    freeze_in_the_second_wave(&cluster, &["plugin", "remove", NAME, "--yes"], "disable");
    assert_eq!(cluster.loaded_on(NAME), vec![None; 8]);
    assert!(
        cluster
            .nodes()
            .iter()
            .all(|n| cluster.files(n, NAME).is_empty())
    );
}
