//! Plugins in Go, under traffic: a wrong answer is a request that passes without the key, or fails with it.

mod control_groups;
mod failures;
mod node_setups;
mod reloads;
mod sources;

use std::fs;
use std::path::{Path, PathBuf};

use kctl_node_agent::directory_lock::LOCK_FILE;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::go::{self, Mode, NAME, guard_route, processes, until_guarded, wrong_answers};
use kctl_tests::shapes::text;
use kctl_tests::{plugins, until};
use serde_json::Value;

const KEEPER: &str = "kctl-keeper";
/// The default version of the stand-in.
const NEWEST: &str = "3.9.1";

/// A cluster whose processes stay down when they are killed. A real Kong has its own version.
fn cluster(nodes: usize, version: &str) -> Option<Cluster> {
    let flags = ["--no-restart", "--kong-version", version];
    let is_default = version == NEWEST || std::env::var_os("KCTL_TEST_KONG").is_some();
    go::can_build().then(|| Cluster::start_with(1, nodes, &flags[..if is_default { 1 } else { 3 }]))
}

/// As [`cluster`], with version 1.0.0 on the route `/r`.
fn guarded(nodes: usize, version: &str) -> Option<(Cluster, Vec<Value>)> {
    let cluster = cluster(nodes, version)?;
    install(&cluster, "1.0.0", Mode::Good).ok();
    let nodes = cluster.nodes();
    guard_route(&nodes[0], NAME);
    until_guarded(&nodes);
    Some((cluster, nodes))
}

fn install(cluster: &Cluster, version: &str, mode: Mode) -> KctlOutput {
    cluster.install(&go::build(cluster.temp(), version, mode))
}

fn lua_dir(node: &Value) -> &Path {
    Path::new(text(node, "lua_dir"))
}

fn conf(node: &Value) -> String {
    fs::read_to_string(text(node, "conf")).unwrap()
}

/// Waits until the node has one server and one keeper; returns their pids.
fn only_server(node: &Value) -> (u32, u32) {
    until("one server", || {
        match (
            &processes(lua_dir(node), NAME)[..],
            &processes(lua_dir(node), KEEPER)[..],
        ) {
            ([server], [keeper]) => Some((*server, *keeper)),
            _ => None,
        }
    })
}

/// The sockets, links and files below `dir`.
fn files(dir: &Path) -> Vec<PathBuf> {
    let below = |entry: fs::DirEntry| {
        if entry.file_type().unwrap().is_dir() {
            files(&entry.path())
        } else {
            vec![entry.path()]
        }
    };
    fs::read_dir(dir)
        .unwrap()
        .flatten()
        .flat_map(below)
        .collect()
}

#[track_caller]
fn assert_nothing_runs(dir: &Path) {
    assert_eq!(
        [NAME, KEEPER].map(|name| processes(dir, name).len()),
        [0, 0]
    );
}

#[track_caller]
fn assert_no_trace(node: &Value, original_conf: &str) {
    let prepared = fs::read_to_string(Path::new(text(node, "prefix")).join(".kong_env")).unwrap();
    assert!(!prepared.contains("my_auth"), "{prepared}");
    assert!(!prepared.contains(NAME), "{prepared}");
    assert_eq!(conf(node), original_conf);
    assert_nothing_runs(lua_dir(node));
    let mut left = files(lua_dir(node));
    // The running agent holds it.
    left.retain(|file| !file.ends_with(LOCK_FILE));
    assert_eq!(left, Vec::<PathBuf>::new());
}

fn a_life_cycle_gives_no_wrong_answer(version: &str) {
    let Some(cluster) = cluster(2, version) else {
        return;
    };
    let nodes = cluster.nodes();
    let originals: Vec<String> = nodes.iter().map(conf).collect();
    let is_old = cluster.json(&["node", "get", text(&nodes[0], "id")])["kong_version"] == "3.4.2";

    let first = install(&cluster, "1.0.0", Mode::Good);
    assert!(first.code == 0, "{first:?}");
    assert!(
        first.err.contains("lets requests through") == is_old,
        "{first:?}"
    );
    guard_route(&nodes[0], NAME);
    until_guarded(&nodes);

    let runs =
        |version: &str| assert_eq!(cluster.loaded_on(NAME), vec![Some(version.to_owned()); 2]);
    let wrong = wrong_answers(&nodes, || {
        install(&cluster, "1.1.0", Mode::Good).ok();
        runs("1.1.0");
        cluster
            .kctl(&["plugin", "undo", NAME, "--all-nodes", "--yes"])
            .ok();
        runs("1.0.0");

        cluster
            .install(&plugins::good(cluster.temp(), "hello", "1.0.0"))
            .ok();
        cluster.remove("hello").ok();

        let conf = text(&nodes[0], "conf");
        let kong = text(&nodes[0], "kong");
        cluster
            .kctl(&["doctor", "--local", "--conf", conf, "--kong", kong])
            .ok();
        until("a clean status", || {
            cluster
                .kctl(&["status"])
                .out
                .contains("Nothing needs attention")
                .then_some(())
        });
    });
    assert_eq!(wrong, [].into());

    cluster.remove(NAME).ok();
    nodes
        .iter()
        .zip(&originals)
        .for_each(|(node, original)| assert_no_trace(node, original));
}

#[test]
fn a_life_cycle_on_kong_3_9_gives_no_wrong_answer() {
    a_life_cycle_gives_no_wrong_answer(NEWEST);
}

#[test]
fn a_life_cycle_on_kong_3_4_gives_no_wrong_answer() {
    a_life_cycle_gives_no_wrong_answer("3.4.2");
}
