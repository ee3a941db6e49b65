//! The workers of each reload have a server of their own, which ends after the last of them.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use kctl_tests::cluster::{Cluster, request};
use kctl_tests::go::{self, Mode, NAME, RIGHT, answers, guard_route, processes, until_guarded};
use kctl_tests::lone::LoneKong;
use kctl_tests::process::{State, hold, signal, state, until_ended};
use kctl_tests::shapes::{reshape, text};
use kctl_tests::wait::deadline;
use kctl_tests::{plugins, until};
use reqwest::Method;
use serde_json::{Value, json};

use super::{NEWEST, conf, guarded, install, lua_dir, only_server};

/// A request whose head is not complete yet. It keeps its worker over a reload, and reaches the plugin only at its end.
struct SlowRequest(TcpStream);

impl SlowRequest {
    fn begin(node: &Value, route: &str, key: &str) -> Self {
        let mut stream =
            TcpStream::connect(text(node, "proxy").trim_start_matches("http://")).unwrap();
        stream.set_read_timeout(Some(deadline())).unwrap();
        write!(
            stream,
            "GET /{route} HTTP/1.1\r\nHost: kong\r\nConnection: close\r\nX-Key: {key}\r\n"
        )
        .unwrap();
        Self(stream)
    }

    fn without_key(node: &Value) -> Self {
        // An old worker of Kong 3.4 exits in the middle of the first request that it ever gets.
        until_guarded(std::slice::from_ref(node));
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

/// Checks that the workers after `reload` do without the server of those before it, and that the latter keep theirs.
/// Returns the former server.
fn assert_renews(node: &Value, dir: &Path, reload: impl FnOnce()) -> Value {
    let [former] = until("one server", || {
        <[u32; 1]>::try_from(processes(dir, NAME)).ok()
    })
    .map(Value::from);
    let slow = SlowRequest::without_key(node);

    reload();
    assert!(
        processes(dir, NAME).len() > 1,
        "old and new workers share a server"
    );
    hold(&former);
    let without_former = answers(node);
    signal(&former, "CONT");
    assert_eq!(without_former, RIGHT);
    assert_eq!(slow.finish(), 401);
    former
}

/// As [`guarded`], without a cluster.
fn guarded_alone() -> Option<LoneKong> {
    let kong = go::can_build().then(LoneKong::start)?;
    kong.install(&go::build(kong.temp(), "1.0.0", Mode::Good))
        .ok();
    guard_route(&kong.node, NAME);
    until_guarded(std::slice::from_ref(&kong.node));
    Some(kong)
}

/// Makes the doctor reload Kong, after it has removed a missing plugin from kong.conf.
fn fix_with_doctor(cluster: &Cluster, node: &Value) {
    fs::write(
        text(node, "conf"),
        conf(node).replace("bundled,", "bundled,absent,"),
    )
    .unwrap();
    cluster
        .kctl(&[
            "doctor",
            "--local",
            "--fix",
            "--yes",
            "--conf",
            text(node, "conf"),
            "--kong",
            text(node, "kong"),
        ])
        .ok();
}

#[test]
fn every_kind_of_reload_gets_its_own_server() {
    let Some((cluster, nodes)) = guarded(1, NEWEST) else {
        return;
    };
    let node = &nodes[0];
    let root = cluster.temp();
    let renews = |reload: &dyn Fn()| until_ended(&assert_renews(node, lua_dir(node), reload));

    renews(&|| drop(cluster.install(&plugins::good(root, "hello", "1.0.0")).ok()));
    renews(&|| drop(cluster.install(&plugins::good(root, "hello", "2.0.0")).ok()));
    // A scratch Kong has no database, so this release fails only after the reload, and is rolled back.
    let code = "function Handler:init_worker() assert(kong.configuration.database == 'off') end";
    let broken = plugins::with_code(root, "hello", "3.0.0", code);
    renews(&|| {
        cluster
            .install_unjudged(&broken)
            .fails_with("INIT_WORKER_FAILED")
    });
    renews(&|| fix_with_doctor(&cluster, node));
    // The former release returns while its former workers still run.
    renews(&|| {
        install(&cluster, "1.1.0", Mode::Good).ok();
        cluster
            .kctl(&["plugin", "undo", NAME, "--all-nodes", "--yes"])
            .ok();
    });
}

#[test]
fn a_server_ends_after_its_own_workers_while_older_and_newer_ones_stay() {
    let Some((cluster, nodes)) = guarded(1, "3.4.2") else {
        return;
    };
    let node = &nodes[0];
    // On a busy machine, three changes take longer than nginx waits for the head of a request.
    reshape(
        node,
        &[
            ("nginx_http_client_header_timeout", "1h"),
            ("nginx_main_worker_processes", "1"),
        ],
    );
    let mut known = Vec::new();
    let [oldest, middle, newest] = ["1.0.0", "2.0.0", "3.0.0"].map(|version| {
        let server = processes(lua_dir(node), NAME)
            .into_iter()
            .find(|pid| !known.contains(pid))
            .unwrap();
        known.push(server);
        let slow = SlowRequest::without_key(node);
        cluster
            .install(&plugins::good(cluster.temp(), "hello", version))
            .ok();
        (Value::from(server), slow)
    });

    for (server, slow) in [middle, oldest, newest] {
        assert_eq!(state(&server), State::Running);
        assert_eq!(slow.finish(), 401);
        until_ended(&server);
    }
    assert_eq!(answers(node), RIGHT);
}

#[test]
fn a_later_local_command_ends_the_server_of_old_workers() {
    let Some(kong) = guarded_alone() else { return };
    let former = assert_renews(&kong.node, &kong.directory(), || {
        kong.install(&plugins::good(kong.temp(), "hello", "1.0.0"))
            .ok();
    });
    until("the former server to end", || {
        kong.kctl(&["status"]).ok();
        (state(&former) == State::Ended).then_some(())
    });
    assert_eq!(answers(&kong.node), RIGHT);
}

#[test]
fn without_a_new_server_a_change_fails_and_an_undo_goes_on_with_a_warning() {
    let Some(kong) = guarded_alone() else { return };
    let hello = |version| kong.install(&plugins::good(kong.temp(), "hello", version));
    hello("1.0.0").ok();
    hello("2.0.0").ok();
    // The first variable ends a program in Go at its start, and the second ends the stand-in's server.
    let fatal = "[kong.server_env.my-auth]\nGOMEMLIMIT = 'bad'\nLD_TRACE_LOADED_OBJECTS = '1'\n";
    let config = kong.directory().join("local.toml");
    let intact = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("{intact}{fatal}")).unwrap();

    let reloads = kong.cluster.hups(&kong.node);
    hello("3.0.0").fails_with("each reload needs a new server");
    assert_eq!(kong.cluster.hups(&kong.node), reloads);

    let undone = kong.kctl(&["plugin", "undo", "hello", "--yes"]);
    assert!(
        undone.err.contains("another route's configuration"),
        "{undone:?}"
    );
    assert_eq!(kong.loaded("hello").as_deref(), Some("1.0.0"));
    assert_eq!(answers(&kong.node), RIGHT);
    assert!(kong.kctl(&["status"]).out.contains("PLUGIN_SERVER_SHARED"));

    fs::write(&config, intact).unwrap();
    hello("4.0.0").ok();
    assert!(!kong.kctl(&["status"]).out.contains("PLUGIN_SERVER_SHARED"));
}

/// Only a real Kong numbers its configurations, so only there can the answers be wrong.
#[test]
fn old_workers_do_not_overwrite_the_configurations_of_new_ones() {
    const ROUTES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let Some((cluster, nodes)) = guarded(1, NEWEST) else {
        return;
    };
    let node = &nodes[0];
    // Kong numbers configurations in the order of their ids. Each route has its name as its key.
    let add_route = |name: &str, place: usize| {
        let id = format!("00000000-0000-4000-8000-{place:012}");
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
            let (status, said) = request(
                Method::POST,
                &format!("{}/{path}", text(node, "admin")),
                Some(body),
            )
            .unwrap();
            assert_eq!(status, 201, "{said}");
        }
    };
    let with_own_keys = || ROUTES.map(|route| SlowRequest::begin(node, route, route));
    ROUTES
        .into_iter()
        .zip(1..)
        .for_each(|(route, place)| add_route(route, place));
    // The old worker does not learn of the next route, which shifts the numbers of the new one.
    reshape(
        node,
        &[
            ("nginx_main_worker_processes", "1"),
            ("worker_state_update_frequency", "3600"),
        ],
    );
    let (former, _) = only_server(node);
    let slow = with_own_keys();
    add_route("z", 0);

    cluster
        .install(&plugins::good(cluster.temp(), "hello", "1.0.0"))
        .ok();
    assert_eq!(
        with_own_keys().map(SlowRequest::finish),
        [200; ROUTES.len()]
    );
    assert_eq!(slow.map(SlowRequest::finish), [200; ROUTES.len()]);
    assert_eq!(
        with_own_keys().map(SlowRequest::finish),
        [200; ROUTES.len()]
    );
    until_ended(&former.into());
}
