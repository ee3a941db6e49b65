//! An undo ends harm to clients, and no later undo brings it back unasked.

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, get};
use kctl_tests::kong_nodes::{str_field, use_on_route, wait_until_served};
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, until};
use serde_json::json;

use super::{assert_loaded, commit, config_in_kong, run, run_json};

const THROWS_BY_CONFIG: &str = "function Handler:access(conf) \
    if conf.header == 'x-throws' then return conf.limits.minute end \
    return kong.response.exit(200) end";
const THROWS_BY_QUERY: &str = "function Handler:access(conf) \
    if kong.request.get_query_arg('rare') then return conf.limits.minute end \
    return kong.response.exit(200) end";

/// Change 1 has installed and configured `gate` 1.0.0, which serves the route `/r`.
pub fn start(nodes: usize) -> Cluster {
    let cluster = Cluster::start(1, nodes);
    use_on_route(&cluster, "correlation-id");
    let configs = json!([{"name": "gate"}, {"name": "cors", "config": {"max_age": 1}}]);
    commit(&cluster, &[("gate", "1.0.0", THROWS_BY_CONFIG)], configs);
    run(&cluster, "apply -f kong.json -y").ok();
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    cluster
}

#[test]
fn the_pasted_fix_undoes_the_apply_and_keeps_a_later_change() {
    let cluster = &start(2);
    let configs = json!([
        {"name": "gate", "config": {"header": "x-new"}},
        {"name": "cors", "config": {"max_age": 2}},
    ]);
    commit(cluster, &[("gate", "2.0.0", THROWS_BY_QUERY)], configs);
    run(cluster, "apply -f kong.json -y --no-traffic-check").ok();
    run(
        cluster,
        "config set rate-limiting minute=99999 -y --no-traffic-check",
    )
    .ok();
    assert_contains(
        &run(cluster, "history 2").ok(),
        "file  ~ kong/plugins/gate/handler.lua",
    );

    let clients = Clients::start_at_rate(&cluster.nodes(), "/r?rare=1", 20);
    let problem = until("the errors to show", || {
        let status = run_json(cluster, "status");
        let mut problems = status["attention"].as_array()?.iter();
        problems
            .find(|item| item["code"] == "PLUGIN_THROWS")
            .cloned()
    });
    let undo = run(cluster, str_field(&problem, "fix"));
    assert_contains(&undo.stderr, "which harms clients");
    assert_contains(&undo.stderr, "revert the commit of change 2");
    let result = undo.ok();
    assert!(!result.contains("kctl undo"), "{result}");
    for node in cluster.nodes() {
        assert_eq!(get(&format!("{}/r?rare=1", node.proxy)).unwrap().0, 200);
    }
    assert_eq!(config_in_kong(cluster, "gate")["header"], "x-tried");
    assert_eq!(config_in_kong(cluster, "cors")["max_age"], 1);
    assert_eq!(config_in_kong(cluster, "rate-limiting")["minute"], 99999);
    drop(clients);

    for line in ["undo -y", "undo --plugin gate -y"] {
        run(cluster, line).fails_with("UNDO_RETURNS_TO_HARM");
    }
    // The files still have the release and its value. The value of cors did no harm.
    let diff = run(cluster, "diff -f kong.json -o markdown").ok();
    assert_contains(&diff, "gate 2.0.0 was undone for harm in change 4");
    assert_contains(
        &diff,
        "this change of config.header of global gate was undone",
    );
    assert!(!diff.contains("of global cors"), "{diff}");
    for line in [
        "apply -f kong.json -y",
        "plugin install ./gate-2.0.0 --all-nodes",
    ] {
        run(cluster, line).fails_with("RETURNS_TO_HARM");
    }
    run(cluster, "apply -f kong.json --dry-run --accept harm").ok();
    run(cluster, "undo --to 2 --plugin gate --no-traffic-check").ok();
    assert_loaded(cluster, "gate", Some("2.0.0"));
}

#[test]
fn no_undo_returns_to_a_configuration_that_kctl_took_back() {
    let cluster = &start(1);
    let clients = Clients::start(&cluster.nodes());
    clients.wait_for_more_requests(100);
    let set = run(
        cluster,
        "config set gate header=x-throws -y --accept rehearsal",
    );
    assert_eq!(set.code, exit_code::OPERATION_FAILED, "{set:?}");
    drop(clients);
    assert_contains(&run(cluster, "history 2").ok(), "PLUGIN_THROWS");

    for line in ["undo -y", "undo --to 1"] {
        run(cluster, line).fails_with("NOTHING_TO_UNDO");
    }
    assert_eq!(config_in_kong(cluster, "gate")["header"], "x-tried");
}
