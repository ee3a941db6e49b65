//! The undo of a release that harms clients, called a rescue.
//!
//! It does not wait for a maintenance window, a lost node or another operation. It still respects
//! a person's hold, and loses no data.
//!
//! A [`LiveRoute`] is a cluster with the test plugin `moody` 1.0.0 on the route `/r`. `install`
//! rolls out another version, whose handler contains the given Lua code.

use std::fs;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, KctlOutput, proxy_header};
use kctl_tests::kong_nodes::use_on_route;
use kctl_tests::output::assert_contains;
use kctl_tests::process::kill;
use kctl_tests::{DevNode, exit_code, plugins, until};

use super::{LiveRoute, PLUGIN, access_phase, find_problem, install};

fn undo(cluster: &Cluster) -> KctlOutput {
    cluster.undo_release(PLUGIN, &["--timeout", "100s"])
}

fn install_throwing(cluster: &Cluster, flags: &[&str]) {
    install(
        cluster,
        "2.0.0",
        &access_phase("error('boom')"),
        &[flags, &["--no-traffic-check"]].concat(),
    )
    .ok();
}

/// Sends traffic until kctl has seen the harm.
fn send_traffic_until_errors(cluster: &Cluster) -> Clients {
    let clients = Clients::start(&cluster.nodes());
    until("the harm to show", || {
        find_problem(cluster, "PLUGIN_THROWS")
    });
    clients
}

fn served_version(node: &DevNode) -> String {
    proxy_header(node, "/r", "x-tried").unwrap_or_default()
}

#[test]
fn an_undo_passes_a_closed_window_and_a_lost_node_but_not_a_hold() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(3, "");
    let nodes = cluster.nodes();
    install_throwing(cluster, &[]);

    // Three obstacles: a closed window, a held node, and a node without its agent.
    let in_three_days = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(72);
    cluster
        .kctl(&[
            "group",
            "set",
            "--window",
            &in_three_days.strftime("%a 01:00-02:00").to_string(),
        ])
        .ok();
    cluster.kctl(&["node", "hold", "kong-1"]).ok();
    kill(&nodes[1].agent_pid);
    let _clients = send_traffic_until_errors(cluster);

    // The undo ignores the window, and skips ("excuses") the two nodes. So its result is partial.
    let output = undo(cluster);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(
        output.stderr.contains("excused kong-1: it is held"),
        "{output:?}"
    );
    assert!(
        output
            .stderr
            .contains("excused kong-2: it cannot be reached"),
        "{output:?}"
    );
    assert_eq!(
        Vec::from_iter(nodes.iter().map(served_version)),
        ["2.0.0", "2.0.0", "1.0.0"]
    );

    cluster.kctl(&["node", "unhold", "kong-1"]).ok();
    until("the held node to catch up", || {
        (served_version(&nodes[0]) == "1.0.0").then_some(())
    });
}

#[test]
fn an_undo_aborts_a_paused_canary_once_it_does_harm() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(2, "");
    install(cluster, "1.1.0", "", &[]).ok();
    install_throwing(cluster, &["--pause-after", "canary", "--detach"]);
    cluster.wait_for_reason(PLUGIN, "CANARY_PAUSED");

    // A return to an earlier state does not abort the running change, but suggests that.
    cluster
        .kctl(&["undo", "--to", "1"])
        .fails_with("take it back first: kctl undo 3");

    let _clients = send_traffic_until_errors(cluster);
    undo(cluster).ok();
    assert_eq!(
        Vec::from_iter(cluster.nodes().iter().map(served_version)),
        ["1.1.0"; 2]
    );
}

#[test]
fn an_undo_of_a_harmful_release_aborts_the_upgrade_that_locks_the_plugin() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(2, "");
    install_throwing(cluster, &[]);
    install(
        cluster,
        "3.0.0",
        "",
        &["--pause-after", "canary", "--detach"],
    )
    .ok();
    cluster.wait_for_reason(PLUGIN, "CANARY_PAUSED");
    let _clients = send_traffic_until_errors(cluster);

    // An invalid undo aborts nothing.
    cluster
        .kctl(&["undo", "--to", "9"])
        .fails_with("REVISION_NOT_FOUND");
    assert_eq!(cluster.newest_operation()["phase"], "Paused");
    cluster.kctl(&["undo", "2", "--timeout", "100s"]).ok();
    assert_eq!(
        Vec::from_iter(cluster.nodes().iter().map(served_version)),
        ["1.0.0"; 2]
    );
}

#[test]
fn a_required_secret_is_masked_when_it_is_dropped_and_returns_with_its_field() {
    let cluster = Cluster::start(1, 1);
    install(&cluster, "1.0.0", "", &[]).ok();
    // Release 2.0.0 adds a required secret field.
    let release_with_token = plugins::working(cluster.temp(), PLUGIN, "2.0.0");
    let token_field =
        "{ token = { type = 'string', required = true, referenceable = true } }, { header =";
    let schema = plugins::SCHEMA
        .replace("NAME", PLUGIN)
        .replace("{ header =", token_field);
    fs::write(
        release_with_token.join(format!("kong/plugins/{PLUGIN}/schema.lua")),
        schema,
    )
    .unwrap();
    cluster.install(&release_with_token).ok();
    use_on_route(&cluster, "cors");
    let set = |value| cluster.kctl(&["config", "set", PLUGIN, value, "--route", "r", "-y"]);
    set("token=opensesame").ok();

    // The undo drops the value, and names it without showing it.
    let output = undo(&cluster);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stderr.contains("route r: config.token = \"****\""),
        "{output:?}"
    );
    assert!(
        !cluster
            .json(&["config", "list"])
            .to_string()
            .contains("opensesame")
    );
    assert_contains(&set("heder=null").stdout, "CONFIG_FIELD_UNKNOWN");
    set("header=x-other").ok();

    // Undoing the undo restores the value, and keeps the change that was made meanwhile.
    undo(&cluster).ok();
    let entities = cluster.entities(&cluster.nodes()[0], PLUGIN).unwrap();
    assert_eq!(
        entities[0]["config"],
        serde_json::json!({"token": "opensesame", "header": "x-other"})
    );
}
