//! Undoing changes of several steps or plugins.

use std::fs;
use std::time::{Duration, Instant};

use kctl_tests::cluster::{Cluster, request};
use kctl_tests::kong_nodes::{create_entity, str_field};
use kctl_tests::output::assert_contains;
use kctl_tests::process::{freeze, signal};
use kctl_tests::{exit_code, until};
use reqwest::Method;
use serde_json::json;

use super::{assert_loaded, commit, config_in_kong, run, run_json};

#[test]
fn an_apply_that_replaces_a_plugin_is_undone_and_redone() {
    let cluster = &Cluster::start(1, 1);
    for name in ["former", "latter"] {
        let configs = json!([{"name": name, "config": {"header": format!("x-{name}")}}]);
        commit(cluster, &[(name, "1.0.0", "")], configs);
        run(cluster, "apply -f kong.json --prune-plugins -y").ok();
    }
    let details = run(cluster, "history 2").ok();
    assert_contains(&details, "file  + kong/plugins/latter/handler.lua");
    assert_contains(&details, "config.header: \"x-latter\"");
    assert_contains(&details, "- former, global");
    assert_contains(&details, "undo: kctl undo 2\n");

    let plan = run(cluster, "undo --dry-run").ok();
    assert_contains(&plan, "+ former 1.0.0");
    assert_contains(&plan, "- latter 1.0.0, used by all requests");
    assert_eq!(run(cluster, "history -o name").ok(), "2\n1\n");

    let undo = run_json(cluster, "undo 2");
    assert_eq!(undo["undone"]["id"], 2);
    assert_eq!(undo["change"]["outcome"], "succeeded");
    assert_loaded(cluster, "latter", None);
    assert_eq!(config_in_kong(cluster, "former")["header"], "x-former");
    assert_eq!(run_json(cluster, "history 2")["outcome"], "undone");

    run(cluster, "undo -y").ok();
    assert_loaded(cluster, "former", None);
    assert_eq!(config_in_kong(cluster, "latter")["header"], "x-latter");

    run(cluster, "plugin prune former@1.0.0 -y --give-up-undo").ok();
    assert_contains(&run(cluster, "history 1").ok(), "release 1.0.0 was pruned");
}

#[test]
fn the_undo_of_a_paused_apply_aborts_it_and_writes_no_values() {
    let cluster = &Cluster::start(1, 2);
    commit(cluster, &[("gate", "1.0.0", "")], json!([]));
    run(cluster, "apply -f kong.json -y").ok();
    commit(cluster, &[("gate", "2.0.0", "")], json!([{"name": "gate"}]));
    let apply = run(
        cluster,
        "apply -f kong.json -y --pause-after canary --timeout 1s",
    );
    assert_eq!(apply.code, exit_code::IN_PROGRESS, "{apply:?}");
    let upgrade = until("the upgrade", || {
        let operation = cluster.newest_operation();
        (operation["kind"] == "upgrade").then_some(operation)
    });
    cluster.wait_for_reason(str_field(&upgrade, "id"), "CANARY_PAUSED");
    assert_contains(&run(cluster, "history 2").ok(), "to do: write");

    assert_eq!(run_json(cluster, "undo 2")["plan"][0]["kind"], "abort");
    assert_loaded(cluster, "gate", Some("1.0.0"));
    assert!(config_in_kong(cluster, "gate").is_null());
    assert_contains(&run(cluster, "history 2").ok(), "missing: write");
}

#[test]
fn several_removed_plugins_return_in_one_change() {
    let cluster = &Cluster::start(1, 1);
    commit(
        cluster,
        &[("aa", "1.0.0", ""), ("bb", "1.0.0", "")],
        json!([]),
    );
    run(cluster, "apply -f kong.json -y").ok();
    let plan = run(cluster, "plugin disable aa --all-nodes --dry-run").ok();
    assert_contains(&plan, "keeps the files");
    assert!(!plan.contains("purge"), "{plan}");

    assert_contains(
        &run(cluster, "plugin remove aa bb --all-nodes -y").ok(),
        "undo: kctl undo 2",
    );
    run(cluster, "undo --plugin aa --plugin bb -y").ok();
    assert_loaded(cluster, "aa", Some("1.0.0"));
    assert_loaded(cluster, "bb", Some("1.0.0"));
    assert_eq!(run(cluster, "history -o name").ok(), "3\n2\n1\n");
}

#[test]
fn a_release_that_rejects_the_former_values_goes_before_they_return() {
    let cluster = &Cluster::start(1, 1);
    commit(
        cluster,
        &[("gate", "1.0.0", "")],
        json!([{"name": "gate", "config": {"header": "x-old"}}]),
    );
    run(cluster, "apply -f kong.json -y").ok();
    commit(
        cluster,
        &[("gate", "2.0.0", "")],
        json!([{"name": "gate", "config": {"header": "x-new", "realm": "shop"}}]),
    );
    let schema = r#"return { name = "gate", fields = { { config = { type = "record", fields = {
        { header = { type = "string" } }, { realm = { type = "string", required = true } } } } } } }"#;
    fs::write(
        cluster
            .temp()
            .join("gate-2.0.0/kong/plugins/gate/schema.lua"),
        schema,
    )
    .unwrap();
    run(cluster, "apply -f kong.json -y --force-config").ok();

    run(cluster, "undo 2").ok();
    assert_loaded(cluster, "gate", Some("1.0.0"));
    assert_eq!(config_in_kong(cluster, "gate")["header"], "x-old");
}

#[test]
fn neither_a_deleted_route_nor_a_dead_machine_blocks_an_undo() {
    let cluster = &Cluster::start(1, 2);
    create_entity(cluster, "/routes", json!({"name": "r", "paths": ["/r"]}));
    for (version, header) in [("1.0.0", "x-old"), ("2.0.0", "x-new")] {
        let configs = json!([{"name": "gate", "route": "r", "config": {"header": header}}]);
        commit(cluster, &[("gate", version, "")], configs);
        run(cluster, "apply -f kong.json -y").ok();
    }
    let node = cluster.node("kong-1");
    let route = format!("{}/routes/r", node.admin);
    assert_eq!(request(Method::DELETE, &route, None).unwrap().0, 204);

    freeze(&node.agent_pid);
    let start = Instant::now();
    let plan = run(cluster, "undo 2 --dry-run");
    signal(&node.agent_pid, "CONT");
    // The leader gives an agent that still reports a minute to answer.
    assert!(start.elapsed() < Duration::from_mins(1), "{plan:?}");
    assert_contains(&plan.ok(), "gate 2.0.0 → 1.0.0");

    run(cluster, "undo 2").ok();
    assert_loaded(cluster, "gate", Some("1.0.0"));
}
