//! Plugins in Go on nodes of other shapes: set up by hand, in a container, and without a cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::container::Pod;
use kctl_tests::go::{
    self, Mode, NAME, RIGHT, answers, guard_route, processes, until_guarded, wrong_answers,
};
use kctl_tests::lone::LoneKong;
use kctl_tests::process::stop;
use kctl_tests::shapes::reshape;
use kctl_tests::until;
use serde_json::Value;

use super::{
    NEWEST, assert_no_trace, assert_nothing_runs, cluster, conf, guarded, install, only_server,
};

fn variables(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/environ")).unwrap()
}

/// Lets Kong itself run version 0.9.0 on the guarded route.
fn set_up_by_hand(cluster: &Cluster, node: &Value) {
    let program = go::build(cluster.temp(), "0.9.0", Mode::Good);
    let home = program.parent().unwrap();
    fs::set_permissions(home, fs::Permissions::from_mode(0o777)).unwrap();
    let program = program.display();
    let home = home.display();
    reshape(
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
                &format!("{program} -kong-prefix {home}"),
            ),
            (
                "pluginserver_my_auth_query_cmd",
                &format!("{program} -dump"),
            ),
        ],
    );
    guard_route(node, NAME);
    until_guarded(std::slice::from_ref(node));
    until("the plugin to be found", || {
        cluster
            .kctl(&["status"])
            .out
            .contains("EXTERNAL PLUGINS")
            .then_some(())
    });
}

fn replace(cluster: &Cluster, version: &str, mode: Mode) -> KctlOutput {
    let program = go::build(cluster.temp(), version, mode);
    cluster.kctl(&[
        "plugin",
        "install",
        program.to_str().unwrap(),
        "--replace",
        "--all-nodes",
    ])
}

#[test]
fn replace_takes_over_a_server_that_kong_ran() {
    let Some(cluster) = cluster(1, "3.4.2") else {
        return;
    };
    let nodes = cluster.nodes();
    let node = &nodes[0];
    // Kong ends its own server with the first worker, so a second one could lose it in the middle of a request.
    let one_worker = ("nginx_main_worker_processes", "1");
    reshape(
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
    let wrong = wrong_answers(&nodes, || {
        let done = replace(&cluster, "1.0.0", Mode::Good);
        assert!(done.code == 0, "{done:?}");
        assert!(
            done.err.contains("ends with the first old worker"),
            "{done:?}"
        );
    });
    assert_eq!(
        (wrong, cluster.loaded(node, NAME)),
        ([].into(), Some("1.0.0".into()))
    );
    assert!(variables(only_server(node).0).contains("AUTH_REALM=inner"));
    until("the former server to end", || {
        processes(cluster.temp().join("go-0.9.0-"), NAME)
            .is_empty()
            .then_some(())
    });

    cluster.remove(NAME).ok();
    let sorted =
        |conf: &str| std::collections::BTreeSet::from_iter(conf.lines().map(str::to_owned));
    assert_eq!(sorted(&conf(node)), sorted(&original));
    assert_no_trace(node, &conf(node));
}

#[test]
fn a_takeover_that_fails_gives_the_plugin_back() {
    let Some(cluster) = cluster(1, NEWEST) else {
        return;
    };
    let nodes = cluster.nodes();
    let node = &nodes[0];
    set_up_by_hand(&cluster, node);
    let by_hand = conf(node);

    for (version, mode) in [
        ("2.0.0", Mode::NoStart),
        ("3.0.0", Mode::Panic),
        ("4.0.0", Mode::PanicSome),
    ] {
        wrong_answers(&nodes, || {
            replace(&cluster, version, mode).fails_with("PLUGIN_SERVER_DOWN")
        });
        until_guarded(&nodes);
        assert_eq!(conf(node), by_hand);
        assert_eq!(cluster.newest_operation()["phase"], "Failed");
    }
}

#[test]
fn a_plugin_of_another_kind_of_server_is_not_replaced() {
    let Some(cluster) = cluster(1, NEWEST) else {
        return;
    };
    let node = &cluster.nodes()[0];
    let program = go::build(cluster.temp(), "0.9.0", Mode::Good);
    let query = format!("{} -dump", program.display());
    reshape(
        node,
        &[
            ("plugins", "bundled,my-auth"),
            ("pluginserver_names", "py"),
            ("pluginserver_py_query_cmd", &query),
        ],
    );
    until("the plugin to be found", || {
        cluster
            .kctl(&["status"])
            .out
            .contains("EXTERNAL PLUGINS")
            .then_some(())
    });

    let before = conf(node);
    replace(&cluster, "1.0.0", Mode::Good).fails_with("the plugin server `py` has my-auth too");
    assert_eq!(conf(node), before);
}

#[test]
fn a_pod_checks_its_first_request_also_from_the_fallback() {
    let Some((cluster, _)) = guarded(1, NEWEST) else {
        return;
    };
    let mut pod = Pod::new(&cluster, "pod");
    pod.set("KONG_NGINX_MAIN_ENV", "AUTH_REALM");
    pod.set("AUTH_REALM", "outer");
    pod.set("OTHER_SECRET", "hidden");
    let start = |pod: &Pod| {
        let container = pod.spawn(pod.under_run(&[pod.kong(), "start"]));
        assert_eq!(
            until("an answer", || Some(answers(&pod.node))
                .filter(|all| all[0] != 0)),
            RIGHT
        );
        container
    };

    let mut container = start(&pod);
    pod.until_up(&cluster);
    let seen = variables(processes(&pod.home, NAME)[0]);
    assert!(seen.contains("AUTH_REALM=outer"), "{seen}");
    assert!(!seen.contains("hidden"), "{seen}");
    assert!(!seen.contains("KCTL_"), "{seen}");
    let wrong = wrong_answers(std::slice::from_ref(&pod.node), || {
        drop(install(&cluster, "1.1.0", Mode::Good).ok())
    });
    assert_eq!(wrong, [].into());
    container.stop("QUIT");
    assert_nothing_runs(&pod.home);
    start(&pod).stop("QUIT");

    let mut fresh = Pod::new(&cluster, "fresh");
    let fallback = fresh.path("fallback");
    cluster
        .kctl(&["plugin", "export", "--installed", "--to", &fallback])
        .ok();
    fresh.set("KCTL_FALLBACK_DIR", &fallback);
    stop(&cluster.members()[0]["pid"]);
    assert!(
        start(&fresh)
            .said()
            .contains("my-auth 1.1.0, without a spec")
    );
}

#[test]
fn local_commands_leave_a_server_that_runs_without_them() {
    if !go::can_build() {
        return;
    }
    let kong = LoneKong::start();
    let nodes = [kong.node.clone()];
    let original = conf(&kong.node);
    kong.install(&go::build(kong.temp(), "1.0.0", Mode::Good))
        .ok();
    guard_route(&kong.node, NAME);
    until_guarded(&nodes);

    let wrong = wrong_answers(&nodes, || {
        kong.install(&go::build(kong.temp(), "1.1.0", Mode::Good))
            .ok();
        kong.kctl(&["plugin", "undo", NAME, "--yes"]).ok();
    });
    assert_eq!(
        (wrong, kong.loaded(NAME)),
        ([].into(), Some("1.0.0".into()))
    );
    assert_eq!(processes(kong.directory(), NAME).len(), 1);

    kong.kctl(&["plugin", "remove", NAME, "--yes"]).ok();
    assert_nothing_runs(&kong.directory());
    assert_eq!(conf(&kong.node), original);
}
