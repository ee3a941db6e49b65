//! A plugin in Go runs in a server process beside Kong. kctl starts a new server for the nginx
//! workers of each reload, and ends it when the last of those workers has exited.
//!
//! Kong refers to a plugin's configurations by number, and a reload can change the numbers. On a
//! shared server, old workers would overwrite the configurations of new ones.
//!
//! The test plugin *guards* the route `/r`: it answers 401 without the right key. The tests cause
//! reloads by installing an unrelated Lua plugin, `hello`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use kctl_tests::cluster::{Cluster, request};
use kctl_tests::go::{
    self, EXPECTED_STATUSES, Mode, NAME, guard_route, probe_statuses, processes, wait_until_guarded,
};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::local_kong::LocalKong;
use kctl_tests::output::assert_contains;
use kctl_tests::process::{State, freeze, signal, state, wait_for_exit};
use kctl_tests::wait::deadline;
use kctl_tests::{DevNode, plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

use super::{NEWEST_KONG, conf, install, lua_dir, start_guarded_cluster, wait_for_single_server};

/// A request whose head is not complete yet. It keeps its worker over a reload, and reaches the
/// plugin only at its end.
struct SlowRequest(TcpStream);

impl SlowRequest {
    fn begin(node: &DevNode, route: &str, key: &str) -> Self {
        let mut stream = TcpStream::connect(node.proxy.trim_start_matches("http://")).unwrap();
        stream.set_read_timeout(Some(deadline())).unwrap();
        write!(
            stream,
            "GET /{route} HTTP/1.1\r\nHost: kong\r\nConnection: close\r\nX-Key: {key}\r\n"
        )
        .unwrap();
        Self(stream)
    }

    fn without_key(node: &DevNode) -> Self {
        // Send complete requests first. On Kong 3.4, a worker that has never served a request
        // would exit in the middle of this one after the reload.
        wait_until_guarded(std::slice::from_ref(node));
        Self::begin(node, "r", "wrong")
    }

    /// Returns the status code.
    fn finish(mut self) -> u16 {
        self.0.write_all(b"\r\n").unwrap();
        let mut answer = String::new();
        self.0.read_to_string(&mut answer).unwrap();
        answer.split(' ').nth(1).unwrap().parse().unwrap()
    }
}

/// Checks that `reload` gives the new workers a new server, while the old workers keep the former
/// one. Returns the pid of the former server.
fn assert_reload_gets_new_server(node: &DevNode, dir: &Path, reload: impl FnOnce()) -> Value {
    let former_server = until("one server", || match processes(dir, NAME)[..] {
        [pid] => Some(Value::from(pid)),
        _ => None,
    });
    let pending = SlowRequest::without_key(node);

    reload();
    assert!(
        processes(dir, NAME).len() > 1,
        "old and new workers share a server"
    );

    // New workers answer while the former server is frozen.
    freeze(&former_server);
    let statuses = probe_statuses(node);
    signal(&former_server, "CONT");
    assert_eq!(statuses, EXPECTED_STATUSES);

    // The old worker still reaches its server, which rejects the request.
    assert_eq!(pending.finish(), 401);
    former_server
}

/// As [`start_guarded_cluster`], without a cluster.
fn start_guarded_local_kong() -> Option<LocalKong> {
    let kong = go::can_build().then(LocalKong::start)?;
    kong.install(&go::build(kong.temp(), "1.0.0", Mode::Good))
        .ok();
    guard_route(&kong.node, NAME);
    wait_until_guarded(std::slice::from_ref(&kong.node));
    Some(kong)
}

/// Lists a missing plugin in kong.conf, so that `doctor --fix` removes it and reloads Kong.
fn fix_with_doctor(cluster: &Cluster, node: &DevNode) {
    fs::write(
        &node.conf,
        conf(node).replace("bundled,", "bundled,absent,"),
    )
    .unwrap();
    cluster
        .kctl(&[
            "doctor", "--local", "--fix", "--yes", "--conf", &node.conf, "--kong", &node.kong,
        ])
        .ok();
}

#[test]
fn every_kind_of_reload_gets_its_own_server() {
    let Some((cluster, nodes)) = start_guarded_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &nodes[0];
    let root = cluster.temp();
    let assert_replaces_server = |reload: &dyn Fn()| {
        wait_for_exit(&assert_reload_gets_new_server(node, lua_dir(node), reload))
    };

    // An install and an upgrade of another plugin.
    for version in ["1.0.0", "2.0.0"] {
        assert_replaces_server(&|| {
            cluster
                .install(&plugins::working(root, "hello", version))
                .ok();
        });
    }

    // The Kong of a preflight has no database, so this release fails only after the reload, and is
    // rolled back.
    let code = "function Handler:init_worker() assert(kong.configuration.database == 'off') end";
    let broken = plugins::with_code(root, "hello", "3.0.0", code);
    assert_replaces_server(&|| {
        cluster
            .install_without_lint(&broken)
            .fails_with("INIT_WORKER_FAILED")
    });
    assert_replaces_server(&|| fix_with_doctor(&cluster, node));

    // An upgrade and its undo. Release 1.0.0 gets a new server although its old one still runs.
    assert_replaces_server(&|| {
        install(&cluster, "1.1.0", Mode::Good).ok();
        cluster.undo_release(NAME, &[]).ok();
    });
}

#[test]
fn a_server_ends_after_its_own_workers_while_older_and_newer_ones_stay() {
    let Some((cluster, nodes)) = start_guarded_cluster(1, "3.4.2") else {
        return;
    };
    let node = &nodes[0];

    // On a busy machine, three changes take longer than nginx waits for the head of a request.
    restart_with_settings(
        node,
        &[
            ("nginx_http_client_header_timeout", "1h"),
            ("nginx_main_worker_processes", "1"),
        ],
    );

    // Keep three worker sets alive, each with an open request.
    let mut known_servers = Vec::new();
    let [oldest, middle, newest] = ["1.0.0", "2.0.0", "3.0.0"].map(|version| {
        let server = processes(lua_dir(node), NAME)
            .into_iter()
            .find(|pid| !known_servers.contains(pid))
            .unwrap();
        known_servers.push(server);
        let pending = SlowRequest::without_key(node);
        cluster
            .install(&plugins::working(cluster.temp(), "hello", version))
            .ok();
        (Value::from(server), pending)
    });

    // End the requests out of order. Each server runs until its own worker's request has ended.
    for (server, pending) in [middle, oldest, newest] {
        assert_eq!(state(&server), State::Running);
        assert_eq!(pending.finish(), 401);
        wait_for_exit(&server);
    }
    assert_eq!(probe_statuses(node), EXPECTED_STATUSES);
}

#[test]
fn a_later_local_command_ends_the_server_of_old_workers() {
    let Some(kong) = start_guarded_local_kong() else {
        return;
    };
    let former_server = assert_reload_gets_new_server(&kong.node, &kong.directory(), || {
        kong.install(&plugins::working(kong.temp(), "hello", "1.0.0"))
            .ok();
    });
    until("the former server to end", || {
        kong.kctl(&["status"]).ok();
        (state(&former_server) == State::Ended).then_some(())
    });
    assert_eq!(probe_statuses(&kong.node), EXPECTED_STATUSES);
}

#[test]
fn without_a_new_server_a_change_fails_and_an_undo_goes_on_with_a_warning() {
    let Some(kong) = start_guarded_local_kong() else {
        return;
    };
    let install_hello = |version| kong.install(&plugins::working(kong.temp(), "hello", version));
    install_hello("1.0.0").ok();
    install_hello("2.0.0").ok();
    let upgrade = kong.json(&["history"])[0]["id"].to_string();

    // Make every new server exit at its start. The first variable does that to a real program in
    // Go, and the second to the imitation that runs with a simulated Kong.
    let fatal_variables =
        "[kong.server_env.my-auth]\nGOMEMLIMIT = 'bad'\nLD_TRACE_LOADED_OBJECTS = '1'\n";
    let config = kong.directory().join("local.toml");
    let original_config = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("{original_config}{fatal_variables}")).unwrap();

    // An upgrade fails before the reload.
    let reloads = kong.cluster.sighup_count(&kong.node);
    install_hello("3.0.0").fails_with("each reload needs a new server");
    assert_eq!(kong.cluster.sighup_count(&kong.node), reloads);

    // An undo shares the former server instead, and warns about it.
    let output = kong.kctl(&["undo", &upgrade]);
    assert!(
        output.stderr.contains("another route's configuration"),
        "{output:?}"
    );
    assert_eq!(kong.loaded_version("hello").as_deref(), Some("1.0.0"));
    assert_eq!(probe_statuses(&kong.node), EXPECTED_STATUSES);
    assert_contains(&kong.kctl(&["status"]).stdout, "PLUGIN_SERVER_SHARED");

    // The next reload with a new server clears the warning.
    fs::write(&config, original_config).unwrap();
    install_hello("4.0.0").ok();
    assert!(
        !kong
            .kctl(&["status"])
            .stdout
            .contains("PLUGIN_SERVER_SHARED")
    );
}

/// Only a real Kong numbers its configurations, so only there can the answers be wrong.
#[test]
fn old_workers_do_not_overwrite_the_configurations_of_new_ones() {
    const ROUTES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let Some((cluster, nodes)) = start_guarded_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &nodes[0];

    // Kong numbers configurations in the order of their ids. Each route has its name as its key.
    let add_route = |name: &str, position: usize| {
        let id = format!("00000000-0000-4000-8000-{position:012}");
        let plugins = format!("routes/{name}/plugins");
        for (path, body) in [
            (
                "routes",
                json!({"name": name, "paths": [format!("/{name}")]}),
            ),
            (
                &plugins,
                json!({"id": id, "name": NAME, "config": {"key": name}}),
            ),
            (
                &plugins,
                json!({"name": "request-termination", "config": {"status_code": 200}}),
            ),
        ] {
            let (status, answer) =
                request(Method::POST, &format!("{}/{path}", node.admin), Some(body)).unwrap();
            assert_eq!(status, 201, "{answer}");
        }
    };
    let begin_valid_requests = || ROUTES.map(|route| SlowRequest::begin(node, route, route));

    for (index, route) in ROUTES.into_iter().enumerate() {
        add_route(route, index + 1);
    }

    // Keep the old worker from noticing changes. Then add a configuration with the lowest id, so
    // that the new worker gives every other configuration a different number than the old one.
    restart_with_settings(
        node,
        &[
            ("nginx_main_worker_processes", "1"),
            ("worker_state_update_frequency", "3600"),
        ],
    );
    let former_server = wait_for_single_server(node).server;
    let pending = begin_valid_requests();
    add_route("z", 0);

    cluster
        .install(&plugins::working(cluster.temp(), "hello", "1.0.0"))
        .ok();

    // The new worker answers correctly, both before and after the old one has used its numbers.
    assert_eq!(
        begin_valid_requests().map(SlowRequest::finish),
        [200; ROUTES.len()]
    );
    assert_eq!(pending.map(SlowRequest::finish), [200; ROUTES.len()]);
    assert_eq!(
        begin_valid_requests().map(SlowRequest::finish),
        [200; ROUTES.len()]
    );
    wait_for_exit(&former_server.into());
}
