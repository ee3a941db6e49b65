//! `kctl-node-agent sync --once` prepares a node before its Kong starts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::daemon::Daemon;
use kctl_tests::newcomer::{agent_config, new_node};
use kctl_tests::process::{hold, kill};
use kctl_tests::shapes::stop_kong;
use kctl_tests::{plugins, until};
use serde_json::Value;

fn text<'a>(node: &'a Value, key: &str) -> &'a str {
    node[key].as_str().unwrap()
}

fn sync(config: &Path, args: &[&str]) -> KctlOutput {
    let mut command = Command::new(kctl_binary());
    command
        .args([
            "node-agent",
            "sync",
            "--once",
            "--config",
            config.to_str().unwrap(),
        ])
        .args(args);
    command.output().unwrap().into()
}

fn kong(bin: &Path, args: &[&str]) -> KctlOutput {
    Command::new(bin)
        .args(args)
        .current_dir("/")
        .output()
        .unwrap()
        .into()
}

fn bin(cluster: &Cluster, config: &Path) -> PathBuf {
    let table = fs::read_to_string(config).unwrap();
    let line = table
        .lines()
        .find(|l| l.starts_with("bin = "))
        .unwrap_or_else(|| panic!("{}", cluster.dir.display()));
    line.split('"').nth(1).unwrap().into()
}

/// Kills the node's agent and stops its Kong.
fn take_down(node: &Value) {
    kill(&node["agent_pid"]);
    stop_kong(node);
}

fn start(cluster: &Cluster, node: &Value) {
    let kong_bin = bin(cluster, &agent_config(node));
    let ran = kong(&kong_bin, &["start", "-c", text(node, "conf")]);
    assert_eq!(ran.code, 0, "{ran:?}");
}

fn healthy(cluster: &Cluster, id: &str, plugin: &str) {
    until(&format!("{plugin} proven on {id}"), || {
        let view = cluster.json(&["node", "get", id]);
        let plugin = view["plugins"]
            .as_array()?
            .iter()
            .find(|p| p["name"] == plugin)?
            .clone();
        (plugin["stage"] == "Enabled" && plugin["state"] == "healthy").then_some(())
    });
}

#[test]
fn a_new_node_starts_with_its_groups_plugins_and_needs_no_reload() {
    let cluster = Cluster::start(1, 1);
    let path = plugins::good(cluster.temp(), "probe", "1.0.0");
    assert_eq!(cluster.install(&path).code, 0);
    cluster
        .install(&plugins::good(cluster.temp(), "second", "1.0.0"))
        .ok();
    let (home, config) = new_node(&cluster, "kong-9");
    let ran = sync(&config, &[]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.out.contains("probe 1.0.0"), "{ran:?}");
    assert!(ran.out.contains("kong.conf was updated"), "{ran:?}");
    let again = sync(&config, &[]);
    assert!(again.code == 0, "{again:?}");
    assert!(again.out.contains("was up to date"), "{again:?}");
    assert!(
        !home.join("prefix").join("pids/nginx.pid").exists(),
        "sync must not start Kong"
    );
    let conf = home.join("kong.conf");
    let prefix = home.join("prefix");
    let kong = bin(&cluster, &config);
    let node = serde_json::json!({ "conf": conf, "prefix": prefix, "kong": kong, "id": "kong-9" });
    start(&cluster, &node);
    let agent = Daemon::agent(&config);
    healthy(&cluster, "kong-9", "probe");
    healthy(&cluster, "kong-9", "second");
    assert_eq!(
        cluster.hups(&node),
        0,
        "the agent must verify the plugin without a reload"
    );
    // sync leaves a running Kong to its agent.
    drop(agent);
    let before = fs::read_to_string(home.join("kong.conf")).unwrap();
    let ran = sync(&config, &[]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.out.contains("is already running"), "{ran:?}");
    assert_eq!(fs::read_to_string(home.join("kong.conf")).unwrap(), before);
    stop_kong(&node);
}

#[test]
fn sync_repairs_files_and_works_without_the_control_plane() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let first = plugins::good(cluster.temp(), "first", "1.0.0");
    assert_eq!(cluster.install(&first).code, 0);
    let node = cluster.node("kong-2");
    let config = agent_config(&node);

    // Beside a running agent sync changes nothing, and fails if something is missing. The agent is stopped with a
    // signal here; otherwise it would repair the file during the check.
    hold(&node["agent_pid"]);
    let before = fs::read_to_string(text(&node, "conf")).unwrap();
    let ran = sync(&config, &[]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(
        ran.out.contains("a running agent manages this node"),
        "{ran:?}"
    );
    let release = newest(&node, "first");
    let handler = release.join("kong/plugins/first/handler.lua");
    let sound = fs::read(&handler).unwrap();
    fs::write(&handler, "return {}").unwrap();
    let ran = sync(&config, &[]);
    assert!(ran.code == 1, "{ran:?}");
    assert!(ran.err.contains("AGENT_RUNNING"), "{ran:?}");
    assert!(ran.err.contains("first"), "{ran:?}");
    assert_eq!(sync(&config, &["--best-effort"]).code, 0);
    fs::write(&handler, &sound).unwrap();
    assert_eq!(fs::read_to_string(text(&node, "conf")).unwrap(), before);

    // sync fetches damaged files again.
    take_down(&node);
    fs::write(&handler, "return {}").unwrap();
    let ran = sync(&config, &[]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(
        fs::read(newest(&node, "first").join("kong/plugins/first/handler.lua")).unwrap(),
        sound
    );
    assert_eq!(fs::read_to_string(text(&node, "conf")).unwrap(), before);

    // Without the control plane sync uses the last known spec, and cannot repair damaged files.
    let member = cluster.members()[0].clone();
    hold(&member["pid"]);
    let ran = sync(&config, &["--wait", "500ms"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.out.contains("from the last known spec"), "{ran:?}");
    fs::write(&handler, "return {}").unwrap();
    kill(&member["pid"]);
    let ran = sync(&config, &["--wait", "500ms"]);
    assert!(ran.code == 1, "{ran:?}");
    assert!(ran.err.contains("FILES_CHANGED"), "{ran:?}");
    assert_eq!(sync(&config, &["--wait", "500ms", "--best-effort"]).code, 0);
    fs::write(&handler, &sound).unwrap();
    let (_, config) = new_node(&cluster, "kong-9");
    let ran = sync(&config, &["--wait", "500ms"]);
    assert!(ran.code == 1, "{ran:?}");
    assert!(ran.err.contains("NO_SPEC"), "{ran:?}");
}

#[test]
fn a_rejected_agent_names_the_rejection() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let (_, config) = new_node(&cluster, "kong-9");
    let (_, stranger) = new_node(&cluster, "kong-8");
    assert_eq!(sync(&config, &[]).code, 0);
    let decommission = [
        "node",
        "decommission",
        "kong-9",
        "--attest",
        "--yes",
        "-m",
        "sold",
    ];
    until("the gate's session to end", || {
        (cluster.kctl(&decommission).code == 0).then_some(())
    });

    let ran = sync(&config, &["--wait", "3s"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(
        ran.out
            .contains("because the control plane rejects this agent"),
        "{ran:?}"
    );
    assert!(!ran.err.contains("member answered"), "{ran:?}");

    let with_token = fs::read_to_string(&stranger).unwrap();
    fs::write(&stranger, with_token.split_once('\n').unwrap().1).unwrap();
    let ran = sync(&stranger, &["--wait", "500ms"]);
    assert!(ran.code == 1, "{ran:?}");
    assert!(ran.err.contains("NO_SPEC"), "{ran:?}");
    assert!(ran.err.contains("cannot ask"), "{ran:?}");
}

#[test]
fn a_plugin_that_waits_for_a_stopped_kong_is_loaded_when_kong_starts() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let node = cluster.node("kong-2");
    stop_kong(&node);
    let path = plugins::good(cluster.temp(), "probe", "1.0.0");
    let started = cluster.kctl(&[
        "plugin",
        "install",
        path.to_str().unwrap(),
        "--all-nodes",
        "--detach",
        "-o",
        "json",
    ]);
    assert_eq!(started.code, 0, "{started:?}");
    let id = cluster.newest_operation()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    // While the agent retries, it does not report the node's own conditions.
    until("doctor to report that Kong is down", || {
        let told = cluster.kctl(&["doctor", "-o", "json"]);
        let report: Value = serde_json::from_str(&told.out).unwrap();
        let found = |code: &str, node: &str| {
            report["findings"]
                .as_array()
                .unwrap()
                .iter()
                .any(|f| f["code"] == code && f["node"] == node)
        };
        assert!(!found("KONG_DOWN", "kong-1"), "{report:#}");
        let all = found("KONG_DOWN", "kong-2") && found("AWAITS_START", "kong-2");
        (all && told.code == 1).then_some(())
    });
    assert_eq!(cluster.kctl(&["doctor", "--node", "absent"]).code, 5);
    kill(&node["agent_pid"]);
    let ran = sync(&agent_config(&node), &[]);
    assert_eq!(ran.code, 0, "{ran:?}");
    start(&cluster, &node);
    assert_eq!(
        cluster.loaded(&node, "probe").as_deref(),
        Some("1.0.0"),
        "before any agent"
    );
    let _agent = Daemon::agent(&agent_config(&node));
    assert_eq!(cluster.wait_ended(&id)["phase"], "Succeeded");
    until("doctor to find no problem", || {
        (cluster.kctl(&["doctor"]).code == 0).then_some(())
    });
}

/// The directory of a plugin's only release in a node's store.
fn newest(node: &Value, plugin: &str) -> PathBuf {
    let store = Path::new(text(node, "lua_dir")).join("store").join(plugin);
    fs::read_dir(store).unwrap().next().unwrap().unwrap().path()
}

#[test]
fn sync_fails_and_changes_nothing_if_the_plugin_list_does_not_load() {
    let cluster = Cluster::start(1, 1);
    let path = plugins::good(cluster.temp(), "probe", "1.0.0");
    assert_eq!(cluster.install(&path).code, 0);
    let (home, config) = new_node(&cluster, "kong-9");
    let conf = home.join("kong.conf");
    let text = fs::read_to_string(&conf)
        .unwrap()
        .replace("plugins = bundled", "plugins = bundled,ghost");
    fs::write(&conf, &text).unwrap();
    let ran = sync(&config, &[]);
    assert!(ran.code == 1, "{ran:?}");
    assert!(ran.err.contains("NODE_ALREADY_BROKEN"), "{ran:?}");
    assert!(ran.err.contains("ghost"), "{ran:?}");
    assert_eq!(fs::read_to_string(&conf).unwrap(), text);
    let ran = sync(&config, &["--best-effort"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.err.contains("--best-effort"), "{ran:?}");
    assert_eq!(fs::read_to_string(&conf).unwrap(), text);
    let usage = Command::new(kctl_binary())
        .args(["node-agent", "sync", "--config", "/x"])
        .output()
        .unwrap();
    assert_eq!(usage.status.code(), Some(64));
}
