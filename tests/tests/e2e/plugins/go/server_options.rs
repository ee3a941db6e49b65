//! The priority, arguments, data files and variables of a plugin's server.

use std::fs;

use kctl_tests::cluster::Cluster;
use kctl_tests::go::{self, Mode, NAME};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::output::assert_contains;
use kctl_tests::{DevNode, until};

use super::node_setups::{install_with_replace, read_environment, set_up_by_hand_with};
use super::{NEWEST_KONG, conf, install, start_cluster, wait_for_single_server};

/// The arguments after `-kong-prefix DIRECTORY`.
fn read_args(node: &DevNode) -> Vec<String> {
    let pid = wait_for_single_server(node).server;
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
    line.split_terminator('\0')
        .skip(3)
        .map(str::to_owned)
        .collect()
}

fn wait_until_args_are_reported(cluster: &Cluster, node: &DevNode) {
    until("the server's arguments", || {
        let view = cluster.json(&["node", "get", &node.id]);
        view["found"][0]["server"]["args"].get(0).map(drop)
    });
}

#[test]
fn a_takeover_keeps_priority_and_arguments_through_upgrade_removal_and_undo() {
    let Some(cluster) = start_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &cluster.nodes()[0];
    set_up_by_hand_with(&cluster, node, "AUTH_PRIORITY=3000", "-mode 'a b'");
    wait_until_args_are_reported(&cluster, node);
    let assert_kept = || {
        assert_eq!(read_args(node), ["-mode", "a b"]);
        assert_eq!(cluster.loaded_priority(node, NAME), Some(3000));
    };

    let output = install_with_replace(&cluster, "1.0.0", Mode::Good);
    assert_contains(&output.stderr, "the executable says 2000");
    assert_contains(&output.stderr, "AUTH_PRIORITY");
    output.ok();
    assert_kept();

    install(&cluster, "1.1.0", Mode::Good).ok();
    assert_kept();

    cluster.remove(NAME).ok();
    cluster.undo_release(NAME, &[]).ok();
    assert_kept();
}

#[test]
fn a_takeover_does_not_copy_a_secret_argument() {
    let Some(cluster) = start_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &cluster.nodes()[0];
    set_up_by_hand_with(&cluster, node, "", "-token hunter2");
    wait_until_args_are_reported(&cluster, node);
    let before = conf(node);

    install_with_replace(&cluster, "1.0.0", Mode::Good).fails_with("-token ***");

    assert_eq!(conf(node), before);
}

#[test]
fn a_server_gets_its_data_its_declared_arguments_and_included_variables() {
    let Some(cluster) = start_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &cluster.nodes()[0];
    let include = cluster.temp().join("variables.conf");
    fs::write(&include, "env KONG_ADMIN_TOKEN=included;").unwrap();
    restart_with_settings(node, &[("nginx_main_include", include.to_str().unwrap())]);
    let source = go::build(cluster.temp(), "1.0.0", Mode::Good).with_file_name("");
    fs::write(
        source.join("kctl-server.toml"),
        "args = ['-rules', 'deny.txt']",
    )
    .unwrap();
    fs::write(source.join("deny.txt"), "/internal").unwrap();

    cluster.install(&source).ok();

    let pid = wait_for_single_server(node).server;
    assert_eq!(
        fs::read_to_string(format!("/proc/{pid}/cwd/deny.txt")).unwrap(),
        "/internal"
    );
    assert_eq!(read_args(node), ["-rules", "deny.txt"]);
    assert_contains(&read_environment(pid), "KONG_ADMIN_TOKEN=included");

    // Arguments from the sources go with them, so that a revert works.
    let output = install(&cluster, "1.1.0", Mode::Good);
    assert_contains(
        &output.stderr,
        "the data deny.txt, which this release lacks",
    );
    output.ok();
    assert_eq!(read_args(node), Vec::<String>::new());
}
