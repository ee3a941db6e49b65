//! Plugins in Go, under traffic.
//!
//! Such a plugin runs in a *server* process beside Kong, and a *keeper* process restarts that
//! server. The test plugin, `my-auth`, *guards* the route `/r`: it rejects requests without the
//! right key. A *wrong answer* is a request that passes without the key, or fails with it.

mod control_groups;
mod failures;
mod node_setups;
mod reloads;
mod server_options;
mod sources;

use std::fs;
use std::path::{Path, PathBuf};

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::go::{
    self, Mode, NAME, guard_route, processes, wait_until_guarded, wrong_statuses_during,
};
use kctl_tests::output::wait_for_status;
use kctl_tests::{DevNode, plugins, until};

const KEEPER: &str = "kctl-keeper";
/// The default version of the stand-in.
const NEWEST_KONG: &str = "3.9.1";

/// Starts a cluster whose processes stay down when they are killed. Returns `None` if the test
/// plugin cannot be built. A real Kong ignores `kong_version`.
fn start_cluster(nodes: usize, kong_version: &str) -> Option<Cluster> {
    if !go::can_build() {
        return None;
    }
    let mut flags = vec!["--no-restart"];
    if kong_version != NEWEST_KONG && std::env::var_os("KCTL_TEST_KONG").is_none() {
        flags.extend(["--kong-version", kong_version]);
    }
    Some(Cluster::start_with(1, nodes, &flags))
}

/// Like [`start_cluster`], with version 1.0.0 of the plugin on the route `/r`. Also returns the
/// nodes.
fn start_guarded_cluster(nodes: usize, version: &str) -> Option<(Cluster, Vec<DevNode>)> {
    let cluster = start_cluster(nodes, version)?;
    install(&cluster, "1.0.0", Mode::Good).ok();
    let nodes = cluster.nodes();
    guard_route(&nodes[0], NAME);
    wait_until_guarded(&nodes);
    Some((cluster, nodes))
}

fn install(cluster: &Cluster, version: &str, mode: Mode) -> KctlOutput {
    cluster.install(&go::build(cluster.temp(), version, mode))
}

fn lua_dir(node: &DevNode) -> &Path {
    Path::new(&node.lua_dir)
}

fn conf(node: &DevNode) -> String {
    fs::read_to_string(&node.conf).unwrap()
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct ServerPids {
    server: u32,
    keeper: u32,
}

/// Waits until the node has exactly one server and one keeper.
fn wait_for_single_server(node: &DevNode) -> ServerPids {
    until("one server", || {
        match (
            &processes(lua_dir(node), NAME)[..],
            &processes(lua_dir(node), KEEPER)[..],
        ) {
            (&[server], &[keeper]) => Some(ServerPids { server, keeper }),
            _ => None,
        }
    })
}

/// The sockets, links and files below `dir`.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).unwrap().flatten() {
        if entry.file_type().unwrap().is_dir() {
            paths.extend(files(&entry.path()));
        } else {
            paths.push(entry.path());
        }
    }
    paths
}

#[track_caller]
fn assert_nothing_runs(dir: &Path) {
    assert_eq!(processes(dir, NAME).len(), 0);
    assert_eq!(processes(dir, KEEPER).len(), 0);
}

#[track_caller]
fn assert_no_trace(node: &DevNode, original_conf: &str) {
    let kong_env = fs::read_to_string(Path::new(&node.prefix).join(".kong_env")).unwrap();
    assert!(!kong_env.contains("my_auth"), "{kong_env}");
    assert!(!kong_env.contains(NAME), "{kong_env}");
    assert_eq!(conf(node), original_conf);
    assert_nothing_runs(lua_dir(node));
    let mut leftovers = files(lua_dir(node));

    // The running agent still holds its lock file.
    leftovers.retain(|file| !file.ends_with(".kctl-lock"));
    assert_eq!(leftovers, Vec::<PathBuf>::new());
}

fn assert_life_cycle_gives_no_wrong_answer(version: &str) {
    let Some(cluster) = start_cluster(2, version) else {
        return;
    };
    let nodes = cluster.nodes();
    let original_confs: Vec<String> = nodes.iter().map(conf).collect();
    let is_kong_3_4 = cluster.json(&["node", "get", &nodes[0].id])["kong_version"] == "3.4.2";

    // kctl warns that Kong 3.4 lets requests through while a server is down.
    let output = install(&cluster, "1.0.0", Mode::Good);
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(
        output.stderr.contains("lets requests through"),
        is_kong_3_4,
        "{output:?}"
    );
    guard_route(&nodes[0], NAME);
    wait_until_guarded(&nodes);

    let assert_runs = |version: &str| {
        assert_eq!(
            cluster.loaded_versions(NAME),
            vec![Some(version.to_owned()); 2]
        )
    };
    // Clients notice no upgrade, no undo, no reload for another plugin, and no run of the doctor.
    let affected_nodes = wrong_statuses_during(&nodes, || {
        install(&cluster, "1.1.0", Mode::Good).ok();
        assert_runs("1.1.0");
        cluster.undo_release(NAME, &[]).ok();
        assert_runs("1.0.0");

        cluster
            .install(&plugins::working(cluster.temp(), "hello", "1.0.0"))
            .ok();
        cluster.remove("hello").ok();

        let conf = &nodes[0].conf;
        let kong = &nodes[0].kong;
        cluster
            .kctl(&["doctor", "--local", "--conf", conf, "--kong", kong])
            .ok();
        wait_for_status(&cluster, "Nothing needs attention");
    });
    assert_eq!(affected_nodes, [].into());

    cluster.remove(NAME).ok();
    for (node, original) in nodes.iter().zip(&original_confs) {
        assert_no_trace(node, original);
    }
}

#[test]
fn a_life_cycle_on_kong_3_9_gives_no_wrong_answer() {
    assert_life_cycle_gives_no_wrong_answer(NEWEST_KONG);
}

#[test]
fn a_life_cycle_on_kong_3_4_gives_no_wrong_answer() {
    assert_life_cycle_gives_no_wrong_answer("3.4.2");
}
