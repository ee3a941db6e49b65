//! A Kong that does not start because of a plugin gets its fix from kctl.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_tests::cluster::Cluster;
use kctl_tests::shapes::stop_kong;
use kctl_tests::shapes::{kong, text};
use kctl_tests::{plugins, until};
use serde_json::Value;

/// A release that no longer loads after [`upgrade_kong`], on the nodes whose Lua path has their name.
fn outdated(cluster: &Cluster, name: &str, version: &str) -> PathBuf {
    let handler = format!(
        "local node = package.path:match('nodes/(kong%-%d)')\n\
         if node and io.open('{}/upgraded-' .. node) then error('made for an older Kong') end\n\
         return {{ PRIORITY = 1, VERSION = '{version}' }}\n",
        cluster.temp().display()
    );
    plugins::write(
        cluster.temp(),
        &format!("{name}-old"),
        name,
        Some(&handler),
        Some(plugins::SCHEMA),
    )
}

fn install(cluster: &Cluster, path: &Path) {
    let ran = cluster.install_unjudged(path);
    assert!(ran.code == 0, "{ran:?}");
    assert!(!ran.err.contains("KONG_PLUGINS"), "{ran:?}");
}

fn start(node: &Value) -> String {
    kong(node, &["start", "-c", text(node, "conf")])
}

fn stop(cluster: &Cluster, node: &Value) {
    stop_kong(node);
    let state = || cluster.json(&["node", "get", text(node, "id")])["kong_state"].clone();
    until("Kong to be down", || (state() == "down").then_some(()));
}

fn upgrade_kong(cluster: &Cluster, node: &Value) {
    stop(cluster, node);
    fs::write(
        cluster
            .temp()
            .join(format!("upgraded-{}", text(node, "id"))),
        "",
    )
    .unwrap();
    let said = start(node);
    assert!(said.contains("made for an older Kong"), "{said}");
}

fn starts_with(cluster: &Cluster, node: &Value, version: &str) {
    let said = start(node);
    assert!(said.contains("Kong started"), "{said}");
    until("the proof", || {
        let plugin = cluster.json(&["node", "get", text(node, "id")])["plugins"][0].clone();
        (plugin["stage"] == "Enabled" && plugin["version"] == version).then_some(())
    });
    assert_eq!(cluster.loaded(node, "alpha").as_deref(), Some(version));
}

#[test]
fn all_nodes_get_the_fixes_of_two_plugins_by_install_and_undo() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    install(&cluster, &plugins::good(cluster.temp(), "beta", "0.9.0"));
    install(&cluster, &outdated(&cluster, "beta", "1.0.0"));
    install(&cluster, &outdated(&cluster, "alpha", "1.0.0"));
    cluster
        .nodes()
        .iter()
        .for_each(|node| upgrade_kong(&cluster, node));

    let wrong = cluster.install_unjudged(&plugins::BROKEN[3].write(cluster.temp(), "alpha"));
    assert!(wrong.code != 0, "{wrong:?}");
    assert!(wrong.err.contains(plugins::BROKEN[3].words), "{wrong:?}");

    let fixed = cluster.install(&plugins::good(cluster.temp(), "alpha", "2.0.0"));
    let undone = cluster.kctl(&["plugin", "undo", "beta", "--all-nodes", "--yes"]);
    assert!(
        fixed.err.contains("still keeps Kong from starting"),
        "{fixed:?}"
    );
    assert!(fixed.err.contains("beta"), "{fixed:?}");
    assert!(!undone.err.contains("still keeps"), "{undone:?}");
    for ran in [fixed, undone] {
        assert!(!ran.out.contains('✔'), "{ran:?}");
        assert!(ran.err.contains("▲ kong-2: Kong is down"), "{ran:?}");
    }
    cluster
        .nodes()
        .iter()
        .for_each(|node| starts_with(&cluster, node, "2.0.0"));
    until("doctor to find no problem", || {
        (cluster.kctl(&["doctor"]).code == 0).then_some(())
    });
}

#[test]
fn a_rollback_ends_and_leaves_the_fix_where_the_former_release_does_not_load() {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    let nodes = cluster.nodes();
    install(&cluster, &outdated(&cluster, "alpha", "1.0.0"));
    upgrade_kong(&cluster, &nodes[0]);
    stop(&cluster, &nodes[1]);

    let fix = plugins::good(cluster.temp(), "alpha", "2.0.0");
    let args = [
        "plugin",
        "install",
        fix.to_str().unwrap(),
        "--all-nodes",
        "--pause-after",
        "2",
        "--detach",
    ];
    let id = cluster.kctl(&args).out.trim().to_owned();
    until("the pause after the last wave", || {
        (cluster.operation(&id)["phase"] == "Paused").then_some(())
    });
    cluster.kctl(&["operation", "abort", &id]);
    assert_eq!(cluster.wait_ended(&id)["phase"], "Aborted");

    starts_with(&cluster, &nodes[0], "2.0.0");
    starts_with(&cluster, &nodes[1], "1.0.0");
    assert_eq!(cluster.loaded(&nodes[2], "alpha").as_deref(), Some("1.0.0"));
}

#[test]
fn only_the_first_install_warns_of_a_start_that_kctl_cannot_see() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let node = cluster.node("kong-2");
    stop(&cluster, &node);
    assert!(start(&node).contains("Kong started"));

    let first = cluster.install(&plugins::good(cluster.temp(), "alpha", "1.0.0"));
    let warnings: Vec<_> = first
        .err
        .lines()
        .filter(|line| line.contains("KONG_PLUGINS=bundled,alpha"))
        .collect();
    assert!(first.code == 0, "{first:?}");
    assert!(
        matches!(warnings[..], [line] if line.starts_with("▲ kong-2: ")),
        "{first:?}"
    );
    until("doctor to find no problem", || {
        (cluster.kctl(&["doctor"]).code == 0).then_some(())
    });
    install(&cluster, &plugins::good(cluster.temp(), "beta", "1.0.0"));
}
