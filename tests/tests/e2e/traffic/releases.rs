//! Releases that load and throw no Lua error, but still harm clients: with 5xx or 4xx responses,
//! slow requests, crashing workers or growing memory.
//!
//! A [`LiveRoute`] is a cluster with the test plugin `moody` 1.0.0 on the route `/r`. `install`
//! rolls out another version, whose handler contains the given Lua code. The *canary* is the node
//! that gets it first, and the *bake* is the time for which kctl then watches that node.

use std::fs;

use kctl_tests::cluster::{KctlOutput, request};
use kctl_tests::container::Pod;
use kctl_tests::kong_nodes::{restart_with_settings, wait_until_served};
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, until};
use serde_json::json;

use super::{
    LiveRoute, access_phase, find_problem, install, reload_counts, start_clients, until_all_answer,
};

const FAILS: &str = "kong.log.err('no backend for ', \
    kong.request.get_query_arg('key')) return kong.response.exit(500)";
const DENIES: &str = "return kong.response.exit(401)";
const CRASHES: &str = "if math.random(5) == 1 then os.execute('kill -9 ' .. ngx.worker.pid()) end";
/// On a busy machine all nodes are slow, which can hide a slow release. A long bake lets kctl
/// watch until the evidence is clear.
const LONG_BAKE: [&str; 3] = ["--no-lint", "--bake", "10m"];

#[track_caller]
pub(super) fn assert_rolled_back(output: &KctlOutput, expected_parts: &[&str]) {
    let summary = output
        .stderr
        .lines()
        .find(|line| line.starts_with('↺'))
        .unwrap_or_default();
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(summary.contains("Rolled back"), "{output:?}");
    assert!(summary.contains("run moody 1.0.0"), "{output:?}");
    for part in expected_parts {
        assert!(output.stderr.contains(part), "{part}: {output:?}");
    }

    // The clients' URLs contain this secret.
    assert!(!output.stderr.contains("opensesame"), "{output:?}");
}

#[test]
fn a_release_that_fails_or_denies_requests_reaches_one_node() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(3, "");
    let _clients = start_clients(&cluster.nodes());

    // The handler's code, and the parts that kctl's error must have.
    let harmful_releases = [
        (
            FAILS,
            &[
                "ERRORS_ROSE",
                "were 5xx",
                " before",
                " on other nodes",
                "moody logs: handler.lua:2: no backend for",
            ][..],
        ),
        (DENIES, &["REJECTIONS_ROSE", "were 4xx", "--accept 4xx"]),
        (CRASHES, &["WORKERS_CRASH", "on signal 9"]),
    ];

    for (minor, (code, words)) in harmful_releases.into_iter().enumerate() {
        let before = reload_counts(cluster);
        assert_rolled_back(
            &install(
                cluster,
                &format!("2.{minor}.0"),
                &access_phase(code),
                &["--no-lint"],
            ),
            words,
        );
        let reloaded_nodes = reload_counts(cluster)
            .iter()
            .zip(before)
            .filter(|(now, before)| **now > *before)
            .count();
        assert_eq!(reloaded_nodes, 1);
        until_all_answer(&cluster.nodes(), 200);
    }

    // The user can accept the rejections as intended.
    let stdout = install(
        cluster,
        "3.0.0",
        &access_phase(DENIES),
        &["--accept", "4xx"],
    )
    .ok();
    assert!(stdout.contains("were 4xx since the change"), "{stdout}");
}

#[test]
fn a_release_that_slows_or_blocks_the_workers_is_rolled_back() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    let pod = Pod::new(cluster, "pod");
    let _container = pod.start(cluster);
    let nodes = [cluster.nodes()[0].clone(), pod.node.clone()];
    wait_until_served(&nodes[..1], Some("1.0.0"));
    let _clients = start_clients(&nodes);

    assert_rolled_back(
        &install(cluster, "2.0.0", &access_phase("ngx.sleep(3)"), &LONG_BAKE),
        &["REQUESTS_SLOW", "--accept slower"],
    );
    until_all_answer(&nodes, 200);

    // Opening a FIFO blocks the worker, which then answers neither the Admin API nor a signal to
    // exit.
    let blocking_code = access_phase(
        "if kong.request.get_query_arg('key') then io.open(ngx.config.prefix() .. '/never') end",
    );
    for node in &nodes {
        let fifo = std::process::Command::new("mkfifo")
            .arg(format!("{}/never", node.prefix))
            .status();
        assert!(fifo.unwrap().success());
    }
    assert_rolled_back(
        &install(cluster, "2.1.0", &blocking_code, &LONG_BAKE),
        &["REQUESTS_SLOW"],
    );
    until_all_answer(&nodes, 200);
}

#[test]
fn a_pod_is_judged_by_the_access_log_on_its_standard_output() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    let mut pod = Pod::new(cluster, "pod");
    pod.set_variable("KONG_PROXY_ACCESS_LOG", "/dev/stdout");
    let _container = pod.start(cluster);
    let _clients = start_clients(std::slice::from_ref(&pod.node));

    assert_rolled_back(
        &install(cluster, "2.0.0", &access_phase(DENIES), &[]),
        &["✖ pod: ", "REJECTIONS_ROSE"],
    );
}

#[test]
fn without_an_access_log_the_status_codes_come_from_the_prometheus_plugin() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    let node = &cluster.nodes()[0];
    restart_with_settings(node, &[("proxy_access_log", "off")]);
    let _clients = start_clients(&cluster.nodes());
    super::wait_until_blind(cluster);
    install(cluster, "1.0.1", "", &[]).fails_with("STATUSES_UNSEEN");

    let body = json!({"name": "prometheus", "config": {"status_code_metrics": true}});
    assert_eq!(
        request(
            reqwest::Method::POST,
            &format!("{}/plugins", node.admin),
            Some(body)
        )
        .unwrap()
        .0,
        201
    );

    // Install harmless releases until one of them is measured.
    let mut patch = 1;
    until("the counters to be read", || {
        patch += 1;
        let output = install(cluster, &format!("1.0.{patch}"), "", &[]);
        (output.code == 0 && !output.stdout.contains("status codes not measured")).then_some(())
    });
    install(cluster, "2.0.0", &access_phase(FAILS), &[]).fails_with("ERRORS_ROSE");
}

#[test]
fn a_paused_canary_shows_its_evidence_and_outlasts_an_outage_of_the_upstream() {
    let route = LiveRoute::start(3, "");
    let cluster = &route.cluster;
    let _clients = start_clients(&cluster.nodes());
    let id = install(
        cluster,
        "1.1.0",
        "",
        &["--bake", "10m", "--pause-after", "canary", "--detach"],
    )
    .ok();
    let id = id.trim();
    cluster.wait_for_reason(id, "BAKING");

    // The errors hit the canary and the unchanged nodes alike, so the rollout goes on.
    route.set_upstream_status(503);
    let operation = until("both sides to show the outage", || {
        let operation = cluster.operation(id);
        ["old_traffic", "new_traffic"]
            .iter()
            .all(|side| operation[side]["server_errors"].as_u64() > Some(150))
            .then_some(operation)
    });
    assert_eq!(operation["phase"], "Progressing");
    assert_eq!(operation["old_traffic"]["nodes"], 2);
    assert_eq!(operation["new_traffic"]["nodes"], 1);

    let stdout = cluster.kctl(&["operation", "status", id]).ok();
    assert!(stdout.contains("\nold 1.0.0  2 "), "{stdout}");
    assert!(stdout.contains("\nnew 1.1.0  1 "), "{stdout}");
    assert_contains(
        &cluster.kctl(&["plugin", "list"]).ok(),
        "1 on 1.1.0, 2 on 1.0.0",
    );
}

#[test]
fn harm_that_begins_after_the_rollout_shows_in_the_status() {
    let route = LiveRoute::start(1, "");
    let cluster = &route.cluster;
    let _clients = start_clients(&cluster.nodes());

    // The release misbehaves only while a marker file exists, so it passes its rollout.
    let if_marker = |name: &str, code: &str| {
        format!(
            "if io.open('{}/{name}') then {code} end",
            cluster.temp().display()
        )
    };
    let misbehaviour = [
        if_marker("leaks", "kept[#kept + 1] = string.rep('x', 2^20) .. #kept"),
        if_marker("fails", "return kong.response.exit(500)"),
        if_marker("crashes", CRASHES),
    ]
    .join(" ");
    install(
        cluster,
        "1.1.0",
        &format!("local kept = {{}} {}", access_phase(&misbehaviour)),
        &["--no-lint"],
    )
    .ok();

    for (marker, code) in [
        ("leaks", "MEMORY_GROWS"),
        ("fails", "ERRORS_ROSE"),
        ("crashes", "WORKERS_CRASH"),
    ] {
        assert_eq!(find_problem(cluster, code), None);
        fs::write(cluster.temp().join(marker), "").unwrap();
        assert_eq!(
            until(code, || find_problem(cluster, code))["fix"],
            super::format_undo_of_newest(cluster)
        );
        fs::remove_file(cluster.temp().join(marker)).unwrap();
    }

    let conf = cluster.nodes()[0].conf.clone();
    assert_contains(
        &cluster.kctl(&["doctor", "--local", "--conf", &conf]).stdout,
        "WORKERS_CRASH",
    );

    cluster.undo_release("moody", &[]).ok();
    until("the problems to end", || {
        find_problem(cluster, "WORKERS_CRASH")
            .is_none()
            .then_some(())
    });
}
