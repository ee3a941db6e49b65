//! Plugins in Go on other kinds of nodes: with a plugin server that was set up by hand, in a
//! container, and without a cluster.
//!
//! The test plugin *guards* a route by checking a key. `wrong_statuses_during` sends requests with
//! and without that key, and returns the nodes that answered one wrongly.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::container::Pod;
use kctl_tests::go::{
    self, EXPECTED_STATUSES, Mode, NAME, guard_route, probe_statuses, processes,
    wait_until_guarded, wrong_statuses_during,
};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::local_kong::LocalKong;
use kctl_tests::output::{assert_contains, wait_for_status};
use kctl_tests::process::stop;
use kctl_tests::{DevNode, until};

use super::{
    NEWEST_KONG, assert_no_trace, assert_nothing_runs, conf, install, start_cluster,
    start_guarded_cluster, wait_for_single_server,
};

pub(super) fn read_environment(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/environ")).unwrap()
}

/// Lets Kong itself run version 0.9.0 on the guarded route.
fn set_up_by_hand(cluster: &Cluster, node: &DevNode) {
    set_up_by_hand_with(cluster, node, "", "");
}

/// Both commands get the `variables`, and the server gets the `args`.
pub(super) fn set_up_by_hand_with(cluster: &Cluster, node: &DevNode, variables: &str, args: &str) {
    let program = go::build(cluster.temp(), "0.9.0", Mode::Good);
    let home = program.parent().unwrap();
    fs::set_permissions(home, fs::Permissions::from_mode(0o777)).unwrap();
    let program = program.display();
    let home = home.display();
    restart_with_settings(
        node,
        &[
            ("plugins", "bundled,my-auth"),
            ("pluginserver_names", NAME),
            (
                "pluginserver_my_auth_socket",
                &format!("{home}/{NAME}.socket"),
            ),
            (
                "pluginserver_my_auth_start_cmd",
                format!("env {variables} {program} -kong-prefix {home} {args}").trim(),
            ),
            (
                "pluginserver_my_auth_query_cmd",
                &format!("env {variables} {program} -dump"),
            ),
        ],
    );
    guard_route(node, NAME);
    wait_until_guarded(std::slice::from_ref(node));
    wait_for_status(cluster, "EXTERNAL PLUGINS");
}

pub(super) fn install_with_replace(cluster: &Cluster, version: &str, mode: Mode) -> KctlOutput {
    let program = go::build(cluster.temp(), version, mode);
    cluster.install_with(&program, &["--replace"])
}

#[test]
fn replace_takes_over_a_server_that_kong_ran() {
    let Some(cluster) = start_cluster(1, "3.4.2") else {
        return;
    };
    let nodes = cluster.nodes();
    let node = &nodes[0];

    // A server that Kong started ends together with Kong's first worker. With two workers, the
    // other one could lose the server in the middle of a request.
    let one_worker = ("nginx_main_worker_processes", "1");
    restart_with_settings(
        node,
        &[
            one_worker,
            ("nginx_main_env", "AUTH_REALM=inner"),
            ("plugins", "bundled"),
        ],
    );
    let original = conf(node);
    set_up_by_hand(&cluster, node);

    install(&cluster, "1.0.0", Mode::Good).fails_with("add --replace");
    let affected_nodes = wrong_statuses_during(&nodes, || {
        let output = install_with_replace(&cluster, "1.0.0", Mode::Good);
        assert_eq!(output.code, 0, "{output:?}");
        assert!(
            output.stderr.contains("ends with the first old worker"),
            "{output:?}"
        );
    });
    assert_eq!(affected_nodes, [].into());
    assert_eq!(cluster.loaded_version(node, NAME), Some("1.0.0".into()));

    // The new server gets the environment variable that Kong passed to the former one.
    assert!(read_environment(wait_for_single_server(node).server).contains("AUTH_REALM=inner"));
    until("the former server to end", || {
        processes(cluster.temp().join("go-0.9.0-"), NAME)
            .is_empty()
            .then_some(())
    });

    // A removal also deletes the settings that were written by hand. The order of lines may differ.
    cluster.remove(NAME).ok();
    let line_set =
        |conf: &str| std::collections::BTreeSet::from_iter(conf.lines().map(str::to_owned));
    assert_eq!(line_set(&conf(node)), line_set(&original));
    assert_no_trace(node, &conf(node));
}

#[test]
fn a_failed_takeover_restores_the_server_that_kong_ran() {
    let Some(cluster) = start_cluster(1, NEWEST_KONG) else {
        return;
    };
    let nodes = cluster.nodes();
    let node = &nodes[0];
    set_up_by_hand(&cluster, node);
    let original_conf = conf(node);

    for (version, mode) in [
        ("2.0.0", Mode::NoStart),
        ("3.0.0", Mode::Panic),
        ("4.0.0", Mode::PanicSome),
    ] {
        // The requests only trigger the panics, so wrong answers are expected.
        wrong_statuses_during(&nodes, || {
            install_with_replace(&cluster, version, mode).fails_with("PLUGIN_SERVER_DOWN")
        });
        wait_until_guarded(&nodes);
        assert_eq!(conf(node), original_conf);
        assert_eq!(cluster.newest_operation()["phase"], "Failed");
    }
}

#[test]
fn a_plugin_of_another_kind_of_server_is_not_replaced() {
    let Some(cluster) = start_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &cluster.nodes()[0];
    let program = go::build(cluster.temp(), "0.9.0", Mode::Good);
    let query = format!("{} -dump", program.display());
    restart_with_settings(
        node,
        &[
            ("plugins", "bundled,my-auth"),
            ("pluginserver_names", "py"),
            ("pluginserver_py_query_cmd", &query),
        ],
    );
    wait_for_status(&cluster, "EXTERNAL PLUGINS");

    let before = conf(node);
    install_with_replace(&cluster, "1.0.0", Mode::Good)
        .fails_with("the plugin server `py` has my-auth too");
    assert_eq!(conf(node), before);
}

#[test]
fn a_pod_runs_the_plugin_from_its_first_request_also_with_fallback_files() {
    let Some((cluster, _)) = start_guarded_cluster(1, NEWEST_KONG) else {
        return;
    };
    let mut pod = Pod::new(&cluster, "pod");
    pod.set_variable("KONG_NGINX_MAIN_ENV", "AUTH_REALM");
    pod.set_variable("AUTH_REALM", "outer");
    pod.set_variable("OTHER_SECRET", "hidden");

    // Starts the pod, and checks that already its first answers are right. Status 0 is no answer.
    let start = |pod: &Pod| {
        let container = pod.spawn(pod.supervised_command(&[pod.kong(), "start"]));
        let statuses = until("an answer", || {
            let statuses = probe_statuses(&pod.node);
            (statuses[0] != 0).then_some(statuses)
        });
        assert_eq!(statuses, EXPECTED_STATUSES);
        container
    };

    // The server gets only the variables that nginx is configured to pass on.
    let mut container = start(&pod);
    pod.wait_until_ready(&cluster);
    let environment = read_environment(processes(&pod.home, NAME)[0]);
    assert!(environment.contains("AUTH_REALM=outer"), "{environment}");
    assert!(!environment.contains("hidden"), "{environment}");
    assert!(!environment.contains("KCTL_"), "{environment}");

    // Clients notice no upgrade, and the server ends with its container.
    let affected_nodes = wrong_statuses_during(std::slice::from_ref(&pod.node), || {
        install(&cluster, "1.1.0", Mode::Good).ok();
    });
    assert_eq!(affected_nodes, [].into());
    container.stop("QUIT");
    assert_nothing_runs(&pod.home);
    start(&pod).stop("QUIT");

    // A new pod starts from exported files while the only member is down.
    let mut new_pod = Pod::new(&cluster, "fresh");
    let fallback = new_pod.path("fallback");
    cluster
        .kctl(&["plugin", "export", "--installed", "--to", &fallback])
        .ok();
    new_pod.set_variable("KCTL_FALLBACK_DIR", &fallback);
    stop(&cluster.members()[0]["pid"]);
    assert_contains(&start(&new_pod).read_log(), "my-auth 1.1.0, without a spec");
}

#[test]
fn local_commands_leave_a_server_that_runs_without_them() {
    if !go::can_build() {
        return;
    }
    let kong = LocalKong::start();
    let nodes = [kong.node.clone()];
    let original = conf(&kong.node);
    kong.install(&go::build(kong.temp(), "1.0.0", Mode::Good))
        .ok();
    guard_route(&kong.node, NAME);
    wait_until_guarded(&nodes);

    let affected_nodes = wrong_statuses_during(&nodes, || {
        kong.install(&go::build(kong.temp(), "1.1.0", Mode::Good))
            .ok();
        kong.kctl(&["undo", "--plugin", NAME, "--yes"]).ok();
    });
    assert_eq!(affected_nodes, [].into());
    assert_eq!(kong.loaded_version(NAME), Some("1.0.0".into()));
    assert_eq!(processes(kong.directory(), NAME).len(), 1);

    kong.kctl(&["plugin", "remove", NAME, "--yes"]).ok();
    assert_nothing_runs(&kong.directory());
    assert_eq!(conf(&kong.node), original);
}
