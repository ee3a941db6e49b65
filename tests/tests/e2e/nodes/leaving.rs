//! `kctl node decommission` of a node whose plugins are in use: `--keep-plugins` and `--cancel`.
//!
//! A decommission takes a node out of the cluster. By default it first removes kctl's plugins from
//! the node, so it waits while Kong still has a configuration of one.

use std::fs;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::Cluster;
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::kong_nodes::{
    restart_with_settings, stop_kong, use_on_route_to, wait_until_served,
};
use kctl_tests::output::assert_contains;
use kctl_tests::process::stop;
use kctl_tests::rocks::WebServer;
use kctl_tests::{plugins, until};

use super::{has_condition, node_status};

/// Starts two nodes that run the plugin `used` on a route, and the route's upstream.
///
/// The upstream must answer. Otherwise kctl would compare its 502s with the 404s from before the
/// route existed, and blame the next release for the errors.
fn start_with_plugin_in_use() -> (Cluster, WebServer) {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    cluster
        .install(&plugins::working(cluster.temp(), "used", "1.0.0"))
        .ok();
    let upstream = WebServer::start(cluster.temp(), None);
    upstream.respond_with(200);
    use_on_route_to(&cluster, "used", &upstream.url);
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    (cluster, upstream)
}

#[test]
fn a_node_that_keeps_its_plugins_serves_and_restarts_without_kctl() {
    let (cluster, _upstream) = start_with_plugin_in_use();
    let node = cluster.node("kong-2");
    let _traffic = Clients::start(&cluster.nodes());
    let before = cluster.footprint(&node);

    cluster
        .kctl(&[
            "node",
            "decommission",
            "kong-2",
            "--keep-plugins",
            "--yes",
            "--timeout",
            "60s",
        ])
        .ok();
    assert_eq!(cluster.footprint(&node), before, "no edit and no reload");

    let stdout = cluster
        .install(&plugins::working(cluster.temp(), "used", "2.0.0"))
        .ok();
    assert!(stdout.contains("on 1 node "), "{stdout}");

    // The machine may still run the boot gate, `sync --once`, before Kong starts. That command
    // must neither wait for the cluster nor change kong.conf.
    stop(&node.agent_pid);
    stop_kong(&node);
    let conf = fs::read_to_string(&node.conf).unwrap();
    let config = agent_config(&node);
    let gate = cluster.kctl(&[
        "node-agent",
        "sync",
        "--once",
        "--wait",
        "600s",
        "--config",
        config.to_str().unwrap(),
    ]);
    assert_contains(&gate.ok(), "nothing was changed");
    assert_eq!(fs::read_to_string(&node.conf).unwrap(), conf);

    // Kong restarts with the plugin even after the agent's state is deleted.
    fs::remove_dir_all(&node.agent_dir).unwrap();
    restart_with_settings(&node, &[]);
    wait_until_served(&[node], Some("1.0.0"));
}

#[test]
fn a_decommission_that_waits_is_cancelled_or_keeps_the_plugins_instead() {
    let (cluster, _upstream) = start_with_plugin_in_use();
    let node = cluster.node("kong-2");
    let decommission = |extra_args: &[&str]| {
        cluster.kctl(&[&["node", "decommission", "kong-2", "--yes"], extra_args].concat())
    };

    // The decommission waits because the plugin is in use, and names both ways out.
    let start_blocked_decommission = || {
        decommission(&["--detach"]).ok();
        until("the way out", || {
            node_status(&cluster, "kong-2")
                .to_string()
                .contains("--keep-plugins, or --cancel")
                .then_some(())
        });
    };

    // A leaving node misses an install, and catches up after the cancellation.
    start_blocked_decommission();
    cluster
        .install(&plugins::working(cluster.temp(), "missed", "1.0.0"))
        .ok();
    assert_eq!(cluster.loaded_version(&node, "missed"), None);

    decommission(&["--cancel"]).ok();
    until("the node to catch up", || {
        cluster.loaded_version(&node, "missed")
    });
    assert!(!has_condition(&node_status(&cluster, "kong-2"), "LEAVING"));
    assert_contains(
        &cluster
            .install(&plugins::working(cluster.temp(), "used", "2.0.0"))
            .ok(),
        "on 2 nodes",
    );

    start_blocked_decommission();
    decommission(&["--keep-plugins", "--timeout", "60s"]).ok();
    wait_until_served(&[node], Some("2.0.0"));
}
