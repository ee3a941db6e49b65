//! Rollouts in waves, and the commands that users can give while they run (docs/reference/rollouts.md).
//!
//! The first wave is the *canary*. After a wave, the rollout *bakes*: it waits and watches.
//! `promote` starts the next wave at once. `excuse` lets the rollout end without a node, which
//! catches up later.

mod metrics;
mod webhook;

use std::path::{Path, PathBuf};

use kctl_tests::cluster::{Cluster, KctlOutput, request};
use kctl_tests::output::{assert_contains, wait_for_status};
use kctl_tests::process::{freeze, signal};
use kctl_tests::{exit_code, plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

fn start_install(cluster: &Cluster, path: &Path, extra_args: &[&str]) -> String {
    let output = cluster.install_with(path, &[extra_args, &["--detach"]].concat());
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout.trim().to_owned()
}

fn kctl_operation(cluster: &Cluster, args: &[&str]) -> KctlOutput {
    cluster.kctl(&[&["operation"], args].concat())
}

#[track_caller]
fn assert_conflict(output: &KctlOutput, code: &str) {
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains(code), "{code}: {output:?}");
}

fn count_nodes_with(cluster: &Cluster, plugin: &str) -> usize {
    cluster.loaded_versions(plugin).iter().flatten().count()
}

/// Makes [`plugins::broken_on_poisoned_node`] fail on this node, until the returned file is
/// deleted.
fn poison(cluster: &Cluster, node: &str) -> PathBuf {
    let path = Path::new(&cluster.node(node).prefix).join("poison");
    std::fs::write(&path, "").unwrap();
    path
}

fn parse_time(time: &Value) -> jiff::Timestamp {
    time.as_str().unwrap().parse().unwrap()
}

/// Waves of one, three and four nodes, which change one at a time.
const WAVES: [&str; 6] = [
    "--canary",
    "1",
    "--waves",
    "1,50%,100%",
    "--max-parallel",
    "1",
];
/// Keeps an operation baking after its canary for longer than the test takes.
const LONG_BAKE: [&str; 4] = ["--canary", "1", "--bake", "10m"];

fn reload_counts(cluster: &Cluster) -> Vec<usize> {
    cluster
        .nodes()
        .iter()
        .map(|node| cluster.sighup_count(node))
        .collect()
}

#[test]
fn a_failed_node_rolls_the_rollout_back_or_pauses_it() {
    let cluster = Cluster::start(1, 8);
    let poison_file = poison(&cluster, "kong-5");
    assert_failure_rolls_back(&cluster);
    assert_failure_pauses_until_retry(&cluster, &poison_file);
}

/// By default the install is rolled back. Nodes after the failed one do not reload.
fn assert_failure_rolls_back(cluster: &Cluster) {
    let before: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|n| cluster.footprint(n))
        .collect();
    let output = cluster.install_with(
        &plugins::broken_on_poisoned_node(cluster.temp(), "moody", "1.0.0"),
        &[&WAVES[..], &["--bake", "2s"]].concat(),
    );
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        output.stderr.contains("this node is poisoned"),
        "{output:?}"
    );
    assert!(output.stderr.contains("kong-5"), "{output:?}");
    assert!(output.stderr.contains("BAKING"), "{output:?}");
    assert!(
        output.stderr.contains("kctl operation promote"),
        "{output:?}"
    );
    assert_eq!(count_nodes_with(cluster, "moody"), 0);

    let reloads = reload_counts(cluster);
    assert_eq!(
        reloads[..5],
        [2; 5],
        "one for the install, one for the rollback"
    );
    assert_eq!(
        reloads[5..],
        [0; 3],
        "nodes after the failed one were reloaded"
    );

    for (node, before) in cluster.nodes().iter().zip(&before) {
        assert!(cluster.plugin_files(node, "moody").is_empty());
        assert!(!cluster.plugins_directive(node).contains("moody"));
        if cluster.sighup_count(node) == 0 {
            assert_eq!(&cluster.footprint(node), before);
        }
    }
    let operation = cluster.newest_operation();
    assert_eq!(operation["phase"], "Failed");
    assert_eq!(operation["policy"]["bake_ms"], 2000);

    // The second wave began only after the first had baked.
    let steps = operation["steps"].as_array().unwrap();
    let wave = |n: u64| {
        steps
            .iter()
            .find(|s| s["name"] == "enable" && s["wave"] == n)
            .unwrap()
    };
    let canary_end = parse_time(&wave(1)["nodes"][0]["finished_at"]);
    let bake_time = parse_time(&wave(2)["started_at"]).duration_since(canary_end);
    assert!(bake_time.as_millis() >= 2_000, "{bake_time}");
}

/// With `--on-failure pause` the operation waits until a person repairs the cause.
fn assert_failure_pauses_until_retry(cluster: &Cluster, poison_file: &Path) {
    let before = reload_counts(cluster);
    let id = start_install(
        cluster,
        &plugins::broken_on_poisoned_node(cluster.temp(), "moody", "1.0.1"),
        &[&WAVES[..], &["--on-failure", "pause"]].concat(),
    );
    let operation = cluster.wait_for_reason(&id, "FAILURE_PAUSED");
    assert_eq!(operation["phase"], "Paused");
    assert!(
        operation.to_string().contains("this node is poisoned"),
        "{operation:#}"
    );
    assert_eq!(count_nodes_with(cluster, "moody"), 4);
    assert_conflict(&kctl_operation(cluster, &["resume", &id]), "FAILED_NODES");
    assert_conflict(
        &kctl_operation(cluster, &["promote", &id]),
        "NOTHING_TO_PROMOTE",
    );

    std::fs::remove_file(poison_file).unwrap();
    kctl_operation(cluster, &["retry", &id, "--failed-only", "-m", "mended"]).ok();
    assert_eq!(
        cluster.loaded_versions("moody"),
        vec![Some("1.0.1".to_owned()); 8]
    );

    // The retry reloaded only the failed node again.
    for (node, reloads_before) in cluster.nodes().iter().zip(&before) {
        if node.id != "kong-5" {
            assert_eq!(cluster.sighup_count(node), reloads_before + 1, "{node:?}");
        }
    }

    let output = kctl_operation(cluster, &["logs", &id]);
    for expected_text in [
        "this node is poisoned",
        "hold",
        "retry",
        "mended",
        "Succeeded",
    ] {
        assert!(
            output.stdout.contains(expected_text),
            "{expected_text}: {output:?}"
        );
    }

    let lines = cluster.json(&["operation", "logs", &id, "--node", "kong-5"]);
    assert!(
        lines
            .as_array()
            .unwrap()
            .iter()
            .all(|l| l["node"] == "kong-5"),
        "{lines:#}"
    );
    assert_conflict(&kctl_operation(cluster, &["abort", &id]), "OPERATION_ENDED");
}

#[test]
fn a_rollout_can_be_paused_promoted_aborted_and_nodes_excused() {
    let cluster = Cluster::start(1, 3);
    promote_a_paused_canary(&cluster);
    pause_and_resume_a_bake(&cluster);
    abort_during_a_bake(&cluster);
    excuse_a_node_from_an_upgrade(&cluster);
    excuse_a_node_from_a_removal(&cluster);
}

/// The canary waits for approval. The request to promote it can be repeated.
fn promote_a_paused_canary(cluster: &Cluster) {
    let id = start_install(
        cluster,
        &plugins::working(cluster.temp(), "calm", "1.0.0"),
        &["--canary", "1", "--pause-after", "canary"],
    );
    let operation = cluster.wait_for_reason(&id, "CANARY_PAUSED");
    assert!(
        operation
            .to_string()
            .contains(&format!("kctl operation promote {id}")),
        "{operation:#}"
    );
    assert_eq!(count_nodes_with(cluster, "calm"), 1);
    assert_eq!(cluster.sighup_count(&cluster.node("kong-2")), 0);
    assert_conflict(
        &kctl_operation(cluster, &["pause", &id]),
        "OPERATION_PAUSED",
    );

    let plan = cluster.json(&["operation", "promote", &id, "--dry-run"]);
    assert_eq!(plan["phase"], "Progressing");
    assert_eq!(
        cluster.operation(&id)["phase"],
        "Paused",
        "a dry run must not change the operation"
    );

    let request_id = "0192f000-0000-7000-8000-000000000001";
    for _ in 0..2 {
        kctl_operation(cluster, &["promote", &id, "--request-id", request_id]).ok();
    }
    assert_eq!(count_nodes_with(cluster, "calm"), 3);
    assert_conflict(
        &kctl_operation(cluster, &["pause", &id, "--request-id", request_id]),
        "REQUEST_ID_REUSED",
    );
}

fn pause_and_resume_a_bake(cluster: &Cluster) {
    let id = start_install(
        cluster,
        &plugins::working(cluster.temp(), "calm", "1.1.0"),
        &LONG_BAKE,
    );
    cluster.wait_for_reason(&id, "BAKING");
    kctl_operation(cluster, &["pause", &id, "-m", "lunch"]).ok();
    let operation = cluster.wait_for_reason(&id, "PAUSED");
    assert!(operation.to_string().contains("lunch"), "{operation:#}");
    assert_eq!(operation["phase"], "Paused", "{operation:#}");

    kctl_operation(cluster, &["resume", &id, "--detach"]).ok();
    assert_conflict(
        &kctl_operation(cluster, &["resume", &id]),
        "OPERATION_NOT_PAUSED",
    );
    cluster.wait_for_reason(&id, "BAKING");
    kctl_operation(cluster, &["promote", &id]).ok();
    assert_eq!(
        cluster.loaded_versions("calm"),
        vec![Some("1.1.0".to_owned()); 3]
    );
}

/// The abort restores the former release.
fn abort_during_a_bake(cluster: &Cluster) {
    let id = start_install(
        cluster,
        &plugins::working(cluster.temp(), "calm", "1.2.0"),
        &LONG_BAKE,
    );
    cluster.wait_for_reason(&id, "BAKING");
    kctl_operation(cluster, &["abort", &id, "-m", "not today"]).ok();
    let operation = cluster.operation(&id);
    assert_eq!(operation["phase"], "Aborted");
    assert_eq!(operation["error"]["code"], "ABORTED");
    assert_eq!(
        cluster.loaded_versions("calm"),
        vec![Some("1.1.0".to_owned()); 3]
    );
}

/// The other nodes get the release, the result is partial, and the node follows when it is back.
fn excuse_a_node_from_an_upgrade(cluster: &Cluster) {
    let agent_pid = cluster.node("kong-2").agent_pid.clone();
    freeze(&agent_pid);
    let id = start_install(
        cluster,
        &plugins::working(cluster.temp(), "calm", "1.3.0"),
        &[],
    );
    cluster.wait_for_reason(&id, "AGENT_UNREACHABLE");
    let change = &cluster.operation(&id)["change"];
    let excuse = format!("kctl operation excuse {change} --node kong-2");
    assert_contains(&kctl_operation(cluster, &["status", &id]).stdout, &excuse);
    wait_for_status(cluster, &excuse);

    // An excuse needs a reason.
    let output = kctl_operation(cluster, &["excuse", &id, "--node", "kong-2"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("INVALID_REASON"), "{output:?}");

    kctl_operation(
        cluster,
        &["excuse", &id, "--node", "kong-2", "-m", "in repair"],
    )
    .ok();
    let output = kctl_operation(cluster, &["status", &id, "-w"]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        output.stderr.contains("excused kong-2: in repair"),
        "{output:?}"
    );
    assert!(output.stderr.contains("partial"), "{output:?}");

    let operation = cluster.operation(&id);
    assert_eq!(operation["phase"], "Succeeded");
    assert_eq!(operation["partial"], true);
    signal(&agent_pid, "CONT");
    until("the excused node to follow", || {
        (cluster.loaded_versions("calm") == vec![Some("1.3.0".to_owned()); 3]).then_some(())
    });
}

/// The excused node completes the removal when it is back.
fn excuse_a_node_from_a_removal(cluster: &Cluster) {
    let agent_pid = cluster.node("kong-2").agent_pid.clone();
    freeze(&agent_pid);
    let args = [
        "plugin",
        "remove",
        "calm",
        "--all-nodes",
        "--yes",
        "--detach",
        "--pause-after",
        "canary",
    ];
    let id = cluster.kctl(&args).ok().trim().to_owned();
    cluster.wait_for_reason(&id, "CANARY_PAUSED");
    kctl_operation(cluster, &["promote", &id, "--detach"]).ok();
    cluster.wait_for_reason(&id, "AGENT_UNREACHABLE");
    kctl_operation(cluster, &["excuse", &id, "--node", "kong-2", "-m", "gone"]).ok();
    assert_eq!(cluster.wait_until_ended(&id)["partial"], true);
    assert_eq!(count_nodes_with(cluster, "calm"), 1);

    // Meanwhile the plugin is configured through the node that still has it. kctl reports this
    // until the entity is deleted.
    let is_entity_reported = || {
        let nodes = cluster.json(&["node", "list"]).to_string();
        assert!(nodes.contains("LEFT_OVER"), "{nodes}");
        nodes.contains("REFERENCED_AFTER_REMOVAL")
    };
    assert!(!is_entity_reported());

    let plugins = format!("{}/plugins", cluster.node("kong-2").admin);
    let (code, entity) = request(Method::POST, &plugins, Some(json!({"name": "calm"}))).unwrap();
    assert_eq!(code, 201, "{entity}");
    until("the entity to be reported", || {
        is_entity_reported().then_some(())
    });
    let entity = format!("{plugins}/{}", entity["id"].as_str().unwrap());
    assert_eq!(request(Method::DELETE, &entity, None).unwrap().0, 204);
    until("the report to end", || {
        (!is_entity_reported()).then_some(())
    });
    signal(&agent_pid, "CONT");
    until("the excused node to remove the plugin", || {
        let node = cluster.node("kong-2");
        (count_nodes_with(cluster, "calm") == 0 && cluster.plugin_files(&node, "calm").is_empty())
            .then_some(())
    });
}
