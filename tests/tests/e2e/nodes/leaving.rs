//! A node leaves with its plugins, and a decommission is cancelled.

use std::fs;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::Cluster;
use kctl_tests::newcomer::agent_config;
use kctl_tests::process::stop;
use kctl_tests::rocks::WebServer;
use kctl_tests::shapes::stop_kong;
use kctl_tests::shapes::{reshape, text, until_served, use_on_route_to};
use kctl_tests::{plugins, until};

use super::{says, shown};

/// With a dead upstream, the 404s from before the route existed would make the later 502s look like harm.
fn with_plugin_in_use() -> (Cluster, WebServer) {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    cluster
        .install(&plugins::good(cluster.temp(), "used", "1.0.0"))
        .ok();
    let upstream = WebServer::start(cluster.temp(), None);
    upstream.fail(
        "",
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
    );
    use_on_route_to(&cluster, "used", &upstream.url);
    until_served(&cluster.nodes(), Some("1.0.0"));
    (cluster, upstream)
}

#[test]
fn a_node_that_keeps_its_plugins_serves_and_restarts_without_kctl() {
    let (cluster, _upstream) = with_plugin_in_use();
    let node = cluster.node("kong-2");
    let _traffic = Clients::of(&cluster.nodes());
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
    let upgraded = cluster
        .install(&plugins::good(cluster.temp(), "used", "2.0.0"))
        .ok();
    assert!(upgraded.contains("on 1/1 node "), "{upgraded}");

    // A boot gate that the owner has left in place does not wait for the cluster.
    stop(&node["agent_pid"]);
    stop_kong(&node);
    let conf = fs::read_to_string(text(&node, "conf")).unwrap();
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
    assert!(gate.ok().contains("nothing was changed"));
    assert_eq!(fs::read_to_string(text(&node, "conf")).unwrap(), conf);

    fs::remove_dir_all(text(&node, "agent_dir")).unwrap();
    reshape(&node, &[]);
    until_served(&[node], Some("1.0.0"));
}

#[test]
fn a_decommission_that_waits_is_cancelled_or_keeps_the_plugins_instead() {
    let (cluster, _upstream) = with_plugin_in_use();
    let node = cluster.node("kong-2");
    let decommission = |more: &[&str]| {
        cluster.kctl(&[&["node", "decommission", "kong-2", "--yes"], more].concat())
    };
    let waits = || {
        decommission(&["--detach"]).ok();
        until("the way out", || {
            shown(&cluster, "kong-2")
                .to_string()
                .contains("--keep-plugins, or --cancel")
                .then_some(())
        });
    };

    waits();
    cluster
        .install(&plugins::good(cluster.temp(), "missed", "1.0.0"))
        .ok();
    assert_eq!(cluster.loaded(&node, "missed"), None);
    decommission(&["--cancel"]).ok();
    until("the node to catch up", || cluster.loaded(&node, "missed"));
    assert!(!says(&shown(&cluster, "kong-2"), "LEAVING"));
    assert!(
        cluster
            .install(&plugins::good(cluster.temp(), "used", "2.0.0"))
            .ok()
            .contains("on 2/2 nodes")
    );

    waits();
    decommission(&["--keep-plugins", "--timeout", "60s"]).ok();
    until_served(&[node], Some("2.0.0"));
}
