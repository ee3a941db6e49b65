//! Releases that load, throw nothing, and still harm clients.

use std::fs;

use kctl_tests::cluster::{KctlOutput, request};
use kctl_tests::container::Pod;
use kctl_tests::shapes::{reshape, text, until_served};
use kctl_tests::until;
use serde_json::json;

use super::{Shop, access, clients, hups, install, problem, until_all_answer};

const FAILS: &str = "kong.log.err('no backend for ', kong.request.get_query_arg('key')) return kong.response.exit(500)";
const DENIES: &str = "return kong.response.exit(401)";
const CRASHES: &str = "if math.random(5) == 1 then os.execute('kill -9 ' .. ngx.worker.pid()) end";
/// A busy machine slows all nodes down, which would explain a slow release. So these tests watch until it is clear.
const PATIENT: [&str; 3] = ["--no-lint", "--bake", "10m"];

#[track_caller]
fn assert_rolled_back(ran: &KctlOutput, words: &[&str]) {
    let first = ran
        .err
        .lines()
        .find(|line| line.starts_with(['↺', '✖']))
        .unwrap_or_default();
    assert!(ran.code == 3, "{ran:?}");
    assert!(first.contains("Rolled back"), "{ran:?}");
    assert!(first.contains("run moody 1.0.0"), "{ran:?}");
    assert!(words.iter().all(|words| ran.err.contains(words)), "{ran:?}");
    assert!(!ran.err.contains("opensesame"), "{ran:?}");
}

#[test]
fn a_release_that_fails_or_denies_requests_reaches_one_node() {
    let Shop { cluster, .. } = &Shop::open(3, "");
    let _clients = clients(&cluster.nodes());
    let harmful = [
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
    for (minor, (code, words)) in harmful.into_iter().enumerate() {
        let before = hups(cluster);
        assert_rolled_back(
            &install(
                cluster,
                &format!("2.{minor}.0"),
                &access(code),
                &["--no-lint"],
            ),
            words,
        );
        assert_eq!(
            hups(cluster)
                .iter()
                .zip(before)
                .filter(|(now, before)| **now > *before)
                .count(),
            1
        );
        until_all_answer(&cluster.nodes(), 200);
    }

    let accepted = install(cluster, "3.0.0", &access(DENIES), &["--accept", "4xx"]).ok();
    assert!(accepted.contains("were 4xx since the change"), "{accepted}");
}

#[test]
fn a_release_that_slows_or_blocks_the_workers_is_rolled_back() {
    let Shop { cluster, .. } = &Shop::open(1, "");
    let pod = Pod::new(cluster, "pod");
    let _container = pod.start(cluster);
    let nodes = [cluster.nodes()[0].clone(), pod.node.clone()];
    until_served(&nodes[..1], Some("1.0.0"));
    let _clients = clients(&nodes);

    assert_rolled_back(
        &install(cluster, "2.0.0", &access("ngx.sleep(3)"), &PATIENT),
        &["REQUESTS_SLOW", "--accept slower"],
    );
    until_all_answer(&nodes, 200);
    // A worker that blocks answers neither the Admin API nor the signal to exit.
    let blocks = access(
        "if kong.request.get_query_arg('key') then io.open(ngx.config.prefix() .. '/never') end",
    );
    for node in &nodes {
        let fifo = std::process::Command::new("mkfifo")
            .arg(format!("{}/never", text(node, "prefix")))
            .status();
        assert!(fifo.unwrap().success());
    }
    assert_rolled_back(
        &install(cluster, "2.1.0", &blocks, &PATIENT),
        &["REQUESTS_SLOW"],
    );
    until_all_answer(&nodes, 200);
}

#[test]
fn a_pod_is_judged_by_the_access_log_on_its_standard_output() {
    let Shop { cluster, .. } = &Shop::open(1, "");
    let mut pod = Pod::new(cluster, "pod");
    pod.set("KONG_PROXY_ACCESS_LOG", "/dev/stdout");
    let _container = pod.start(cluster);
    let _clients = clients(std::slice::from_ref(&pod.node));

    assert_rolled_back(
        &install(cluster, "2.0.0", &access(DENIES), &[]),
        &["REJECTIONS_ROSE pod: "],
    );
}

#[test]
fn without_an_access_log_the_counters_of_the_prometheus_plugin_count() {
    let Shop { cluster, .. } = &Shop::open(1, "");
    let node = &cluster.nodes()[0];
    reshape(node, &[("proxy_access_log", "off")]);
    let _clients = clients(&cluster.nodes());
    let unmeasured = install(cluster, "1.0.1", "", &[]).ok();
    assert!(
        unmeasured.contains("status codes not measured on kong-1"),
        "{unmeasured}"
    );

    let body = json!({"name": "prometheus", "config": {"status_code_metrics": true}});
    assert_eq!(
        request(
            reqwest::Method::POST,
            &format!("{}/plugins", text(node, "admin")),
            Some(body)
        )
        .unwrap()
        .0,
        201
    );
    let mut patch = 1;
    until("the counters to be read", || {
        patch += 1;
        (!install(cluster, &format!("1.0.{patch}"), "", &[])
            .ok()
            .contains("not measured"))
        .then_some(())
    });
    install(cluster, "2.0.0", &access(FAILS), &[]).fails_with("ERRORS_ROSE");
}

#[test]
fn a_paused_canary_shows_its_evidence_and_outlasts_an_outage_of_the_upstream() {
    let shop = Shop::open(3, "");
    let cluster = &shop.cluster;
    let _clients = clients(&cluster.nodes());
    let id = install(
        cluster,
        "1.1.0",
        "",
        &["--bake", "10m", "--pause-after", "canary", "--detach"],
    )
    .ok();
    let id = id.trim();
    cluster.waits_for(id, "BAKING");

    shop.upstream_answers(503);
    let view = until("both sides to show the outage", || {
        let view = cluster.operation(id);
        ["old_traffic", "new_traffic"]
            .iter()
            .all(|side| view[side]["server_errors"].as_u64() > Some(150))
            .then_some(view)
    });
    assert_eq!(
        (
            &view["phase"],
            &view["old_traffic"]["nodes"],
            &view["new_traffic"]["nodes"]
        ),
        (&json!("Progressing"), &json!(2), &json!(1))
    );
    let shown = cluster.kctl(&["operation", "status", id]).ok();
    assert!(shown.contains("\nold 1.0.0  2 "), "{shown}");
    assert!(shown.contains("\nnew 1.1.0  1 "), "{shown}");
    assert!(
        cluster
            .kctl(&["plugin", "list"])
            .ok()
            .contains("1 on 1.1.0, 2 on 1.0.0")
    );
}

#[test]
fn harm_that_begins_after_the_rollout_shows_in_the_status() {
    let shop = Shop::open(1, "");
    let cluster = &shop.cluster;
    let _clients = clients(&cluster.nodes());
    let when = |name: &str| format!("if io.open('{}/{name}') then", cluster.temp().display());
    let moods = format!(
        "{} kept[#kept + 1] = string.rep('x', 2^20) .. #kept end {} return kong.response.exit(500) end {} {CRASHES} end",
        when("leaks"),
        when("fails"),
        when("crashes")
    );
    install(
        cluster,
        "1.1.0",
        &format!("local kept = {{}} {}", access(&moods)),
        &["--no-lint"],
    )
    .ok();

    for (mood, code) in [
        ("leaks", "MEMORY_GROWS"),
        ("fails", "ERRORS_ROSE"),
        ("crashes", "WORKERS_CRASH"),
    ] {
        assert_eq!(problem(cluster, code), None);
        fs::write(cluster.temp().join(mood), "").unwrap();
        assert_eq!(
            until(code, || problem(cluster, code))["fix"],
            "kctl plugin undo moody --all-nodes"
        );
        fs::remove_file(cluster.temp().join(mood)).unwrap();
    }
    let conf = text(&cluster.nodes()[0], "conf").to_owned();
    assert!(
        cluster
            .kctl(&["doctor", "--local", "--conf", &conf])
            .out
            .contains("WORKERS_CRASH")
    );

    cluster
        .kctl(&["plugin", "undo", "moody", "--all-nodes", "--yes"])
        .ok();
    until("the problems to end", || {
        problem(cluster, "WORKERS_CRASH").is_none().then_some(())
    });
}
