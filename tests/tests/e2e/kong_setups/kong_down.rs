//! kctl can deliver a fix to a Kong that is down because a plugin keeps it from starting.
//!
//! The tests simulate an upgrade of Kong with a marker file for each node. An *outdated* release
//! throws on a node that has the marker, and a *fix* is a release that loads there.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::{run_kong, stop_kong};
use kctl_tests::{DevNode, plugins, until};

/// A release that no longer loads on a node after [`upgrade_kong`]. It finds the node's name in
/// its Lua path, and looks for that node's marker file.
fn write_outdated_release(cluster: &Cluster, name: &str, version: &str) -> PathBuf {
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

/// Installs without the linter, and checks that kctl gives no warning about `KONG_PLUGINS`.
fn install(cluster: &Cluster, path: &Path) {
    let output = cluster.install_without_lint(path);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(!output.stderr.contains("KONG_PLUGINS"), "{output:?}");
}

fn start_kong(node: &DevNode) -> String {
    run_kong(node, &["start", "-c", &node.conf])
}

fn stop_and_wait(cluster: &Cluster, node: &DevNode) {
    stop_kong(node);
    let state = || cluster.json(&["node", "get", &node.id])["kong_state"].clone();
    until("Kong to be down", || (state() == "down").then_some(()));
}

/// Simulates an upgrade after which Kong does not start with the outdated releases.
fn upgrade_kong(cluster: &Cluster, node: &DevNode) {
    stop_and_wait(cluster, node);
    fs::write(cluster.temp().join(format!("upgraded-{}", node.id)), "").unwrap();
    let kong_output = start_kong(node);
    assert!(
        kong_output.contains("made for an older Kong"),
        "{kong_output}"
    );
}

/// Starts Kong, and waits until the agent has verified this version of `alpha`.
fn assert_starts_with_version(cluster: &Cluster, node: &DevNode, version: &str) {
    let kong_output = start_kong(node);
    assert!(kong_output.contains("Kong started"), "{kong_output}");
    until("the proof", || {
        let plugin = cluster.json(&["node", "get", &node.id])["plugins"][0].clone();
        (plugin["stage"] == "Enabled" && plugin["version"] == version).then_some(())
    });
    assert_eq!(
        cluster.loaded_version(node, "alpha").as_deref(),
        Some(version)
    );
}

#[test]
fn all_nodes_get_the_fixes_of_two_plugins_by_install_and_undo() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    install(&cluster, &plugins::working(cluster.temp(), "beta", "0.9.0"));
    install(&cluster, &write_outdated_release(&cluster, "beta", "1.0.0"));
    install(
        &cluster,
        &write_outdated_release(&cluster, "alpha", "1.0.0"),
    );
    for node in &cluster.nodes() {
        upgrade_kong(&cluster, node);
    }

    // A fix that does not load either is rejected.
    let missing_dependency = plugins::BROKEN[3];
    cluster
        .install_without_lint(&missing_dependency.write(cluster.temp(), "alpha"))
        .fails_with(missing_dependency.expected_error);

    // The first fix warns that the other plugin is still broken. Neither claims that Kong runs.
    let install_output = cluster.install(&plugins::working(cluster.temp(), "alpha", "2.0.0"));
    let undo_output = cluster.undo_release("beta", &[]);
    assert!(
        install_output
            .stderr
            .contains("still keeps Kong from starting"),
        "{install_output:?}"
    );
    assert!(install_output.stderr.contains("beta"), "{install_output:?}");
    assert!(
        !undo_output.stderr.contains("still keeps"),
        "{undo_output:?}"
    );

    for output in [install_output, undo_output] {
        assert!(!output.stdout.contains('✔'), "{output:?}");
        assert!(
            output.stderr.contains("▲ kong-2: Kong is down"),
            "{output:?}"
        );
    }
    for node in &cluster.nodes() {
        assert_starts_with_version(&cluster, node, "2.0.0");
    }
    until("doctor to find no problem", || {
        (cluster.kctl(&["doctor"]).code == 0).then_some(())
    });
}

#[test]
fn a_rollback_ends_and_leaves_the_fix_where_the_former_release_does_not_load() {
    let cluster = Cluster::start_with(1, 3, &["--no-restart"]);
    let nodes = cluster.nodes();
    install(
        &cluster,
        &write_outdated_release(&cluster, "alpha", "1.0.0"),
    );

    // kong-1 is down and cannot load 1.0.0, kong-2 is only down, and kong-3 runs.
    upgrade_kong(&cluster, &nodes[0]);
    stop_and_wait(&cluster, &nodes[1]);

    // The fix reaches all nodes, and is then aborted.
    let fix = plugins::working(cluster.temp(), "alpha", "2.0.0");
    let args = [
        "plugin",
        "install",
        fix.to_str().unwrap(),
        "--all-nodes",
        "--pause-after",
        "2",
        "--detach",
    ];
    let id = cluster.kctl(&args).stdout.trim().to_owned();
    until("the pause after the last wave", || {
        (cluster.operation(&id)["phase"] == "Paused").then_some(())
    });
    cluster.kctl(&["operation", "abort", &id]);
    assert_eq!(cluster.wait_until_ended(&id)["phase"], "Aborted");

    // kong-1 keeps the fix, because it could not start with 1.0.0. The others roll back.
    assert_starts_with_version(&cluster, &nodes[0], "2.0.0");
    assert_starts_with_version(&cluster, &nodes[1], "1.0.0");
    assert_eq!(
        cluster.loaded_version(&nodes[2], "alpha").as_deref(),
        Some("1.0.0")
    );
}

#[test]
fn only_the_first_install_warns_of_a_start_that_kctl_cannot_see() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let node = cluster.node("kong-2");
    // Start this Kong by hand, so that kctl cannot see which variables its next start gets.
    stop_and_wait(&cluster, &node);
    assert!(start_kong(&node).contains("Kong started"));

    let first = cluster.install(&plugins::working(cluster.temp(), "alpha", "1.0.0"));
    let warnings: Vec<_> = first
        .stderr
        .lines()
        .filter(|line| line.contains("KONG_PLUGINS=bundled,alpha"))
        .collect();
    assert_eq!(first.code, 0, "{first:?}");
    assert!(
        matches!(warnings[..], [line] if line.starts_with("▲ kong-2: ")),
        "{first:?}"
    );
    until("doctor to find no problem", || {
        (cluster.kctl(&["doctor"]).code == 0).then_some(())
    });
    install(&cluster, &plugins::working(cluster.temp(), "beta", "1.0.0"));
}
