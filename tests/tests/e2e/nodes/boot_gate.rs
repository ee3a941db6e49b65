//! The boot gate: `kctl-node-agent sync --once` runs before Kong starts, and brings the plugins'
//! files and kong.conf up to date. It follows the node's *spec*, the desired state that it gets
//! from the control plane.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::{agent_config, new_node};
use kctl_tests::kong_nodes::stop_kong;
use kctl_tests::process::{freeze, kill};
use kctl_tests::{DevNode, exit_code, plugins, until};
use serde_json::Value;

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

/// The `kong` executable that an agent's configuration names.
fn configured_kong_bin(cluster: &Cluster, config: &Path) -> PathBuf {
    let config_text = fs::read_to_string(config).unwrap();
    let line = config_text
        .lines()
        .find(|l| l.starts_with("bin = "))
        .unwrap_or_else(|| panic!("{}", cluster.dir.display()));
    line.split('"').nth(1).unwrap().into()
}

/// Kills the node's agent and stops its Kong.
fn take_down(node: &DevNode) {
    kill(&node.agent_pid);
    stop_kong(node);
}

fn start_kong(cluster: &Cluster, node: &DevNode) {
    let kong_bin = configured_kong_bin(cluster, &agent_config(node));
    kong(&kong_bin, &["start", "-c", &node.conf]).ok();
}

fn wait_until_verified(cluster: &Cluster, id: &str, plugin: &str) {
    until(&format!("{plugin} proven on {id}"), || {
        let details = cluster.json(&["node", "get", id]);
        let plugin = details["plugins"]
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
    let path = plugins::working(cluster.temp(), "probe", "1.0.0");
    cluster.install(&path).ok();
    cluster
        .install(&plugins::working(cluster.temp(), "second", "1.0.0"))
        .ok();

    // The first run updates the new node, and the second has nothing to do.
    let (home, config) = new_node(&cluster, "kong-9");
    let output = sync(&config, &[]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("probe 1.0.0"), "{output:?}");
    assert!(
        output.stdout.contains("kong.conf was updated"),
        "{output:?}"
    );

    let output = sync(&config, &[]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("was up to date"), "{output:?}");
    assert!(
        !home.join("prefix").join("pids/nginx.pid").exists(),
        "sync must not start Kong"
    );

    // Kong starts with both plugins, so its agent only has to verify them.
    let conf = home.join("kong.conf");
    let prefix = home.join("prefix");
    let kong = configured_kong_bin(&cluster, &config);
    let node = DevNode {
        id: "kong-9".into(),
        kong: kong.display().to_string(),
        conf: conf.display().to_string(),
        prefix: prefix.display().to_string(),
        ..DevNode::default()
    };
    start_kong(&cluster, &node);
    let agent = Daemon::agent(&config);
    wait_until_verified(&cluster, "kong-9", "probe");
    wait_until_verified(&cluster, "kong-9", "second");
    assert_eq!(
        cluster.sighup_count(&node),
        0,
        "the agent must verify the plugin without a reload"
    );

    // sync leaves a running Kong to its agent.
    drop(agent);
    let before = fs::read_to_string(home.join("kong.conf")).unwrap();
    let output = sync(&config, &[]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("is already running"), "{output:?}");
    assert_eq!(fs::read_to_string(home.join("kong.conf")).unwrap(), before);
    stop_kong(&node);
}

#[test]
fn sync_repairs_files_and_works_without_the_control_plane() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let first = plugins::working(cluster.temp(), "first", "1.0.0");
    cluster.install(&first).ok();
    let node = cluster.node("kong-2");
    let config = agent_config(&node);

    // Beside a running agent sync changes nothing, and fails if something is missing. The agent is
    // stopped with a signal here; otherwise it would repair the file during the check.
    freeze(&node.agent_pid);
    let before = fs::read_to_string(&node.conf).unwrap();
    let output = sync(&config, &[]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("a running agent manages this node"),
        "{output:?}"
    );

    let release = release_dir(&node, "first");
    let handler = release.join("kong/plugins/first/handler.lua");
    let intact_handler = fs::read(&handler).unwrap();
    fs::write(&handler, "return {}").unwrap();
    let output = sync(&config, &[]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("AGENT_RUNNING"), "{output:?}");
    assert!(output.stderr.contains("first"), "{output:?}");
    sync(&config, &["--best-effort"]).ok();
    fs::write(&handler, &intact_handler).unwrap();
    assert_eq!(fs::read_to_string(&node.conf).unwrap(), before);

    // sync fetches damaged files again.
    take_down(&node);
    fs::write(&handler, "return {}").unwrap();
    sync(&config, &[]).ok();
    assert_eq!(
        fs::read(release_dir(&node, "first").join("kong/plugins/first/handler.lua")).unwrap(),
        intact_handler
    );
    assert_eq!(fs::read_to_string(&node.conf).unwrap(), before);

    // Without the control plane sync uses the last known spec, and cannot repair damaged files.
    let member = cluster.members()[0].clone();
    freeze(&member["pid"]);
    let output = sync(&config, &["--wait", "500ms"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("from the last known spec"),
        "{output:?}"
    );

    fs::write(&handler, "return {}").unwrap();
    kill(&member["pid"]);
    let output = sync(&config, &["--wait", "500ms"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("FILES_CHANGED"), "{output:?}");
    sync(&config, &["--wait", "500ms", "--best-effort"]).ok();
    fs::write(&handler, &intact_handler).unwrap();

    // A new node has no last known spec.
    let (_, config) = new_node(&cluster, "kong-9");
    let output = sync(&config, &["--wait", "500ms"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("NO_SPEC"), "{output:?}");
}

#[test]
fn kong_may_start_again_once_the_users_own_files_are_back() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let sources = plugins::working(cluster.temp(), "own", "1.0.0");
    let in_place = ["--method", "path", "--path", sources.to_str().unwrap()];
    cluster.install_with(&sources, &in_place).ok();
    let node = cluster.node("kong-1");
    let config = agent_config(&node);
    let elsewhere = cluster.temp().join("elsewhere");

    take_down(&node);
    fs::rename(&sources, &elsewhere).unwrap();
    sync(&config, &[]).fails_with("PATH_NOT_FOUND");
    let _agent = Daemon::agent(&config);
    until("the agent misses the files", || {
        let status = cluster.kctl(&["status"]).stdout;
        status.contains("DRIFT_FILES").then_some(())
    });

    fs::rename(&elsewhere, &sources).unwrap();
    sync(&config, &[]).ok();
    start_kong(&cluster, &node);
    until("the node has recovered", || {
        let status = cluster.kctl(&["status"]).stdout;
        status.contains("Nothing needs attention").then_some(())
    });
}

#[test]
fn a_rejected_agent_names_the_rejection() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let (_, config) = new_node(&cluster, "kong-9");
    let (_, new_config) = new_node(&cluster, "kong-8");
    sync(&config, &[]).ok();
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

    // A decommissioned node may start, and is told why it gets no new spec.
    let output = sync(&config, &["--wait", "3s"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output
            .stdout
            .contains("because the control plane rejects this agent"),
        "{output:?}"
    );
    assert!(!output.stderr.contains("member answered"), "{output:?}");

    // A new node without its join token, which is the first line, cannot ask at all.
    let with_token = fs::read_to_string(&new_config).unwrap();
    fs::write(&new_config, with_token.split_once('\n').unwrap().1).unwrap();
    let output = sync(&new_config, &["--wait", "500ms"]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("NO_SPEC"), "{output:?}");
    assert!(output.stderr.contains("cannot ask"), "{output:?}");
}

#[test]
fn a_plugin_that_waits_for_a_stopped_kong_is_loaded_when_kong_starts() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let node = cluster.node("kong-2");
    stop_kong(&node);
    let path = plugins::working(cluster.temp(), "probe", "1.0.0");
    cluster
        .install_with(&path, &["--detach", "-o", "json"])
        .ok();
    let id = cluster.newest_operation()["id"]
        .as_str()
        .unwrap()
        .to_owned();

    // While the agent retries, it does not report the node's own conditions.
    until("doctor to report that Kong is down", || {
        let output = cluster.kctl(&["doctor", "-o", "json"]);
        let report: Value = serde_json::from_str(&output.stdout).unwrap();
        let has_finding = |code: &str, node: &str| {
            report["findings"]
                .as_array()
                .unwrap()
                .iter()
                .any(|f| f["code"] == code && f["node"] == node)
        };
        assert!(!has_finding("KONG_DOWN", "kong-1"), "{report:#}");
        let has_both = has_finding("KONG_DOWN", "kong-2") && has_finding("AWAITS_START", "kong-2");
        (has_both && output.code == 1).then_some(())
    });
    assert_eq!(
        cluster.kctl(&["doctor", "--node", "absent"]).code,
        exit_code::NOT_FOUND
    );

    // The gate alone, without an agent, makes Kong start with the plugin.
    kill(&node.agent_pid);
    sync(&agent_config(&node), &[]).ok();
    start_kong(&cluster, &node);
    assert_eq!(
        cluster.loaded_version(&node, "probe").as_deref(),
        Some("1.0.0"),
        "before any agent"
    );

    let _agent = Daemon::agent(&agent_config(&node));
    assert_eq!(cluster.wait_until_ended(&id)["phase"], "Succeeded");
    until("doctor to find no problem", || {
        (cluster.kctl(&["doctor"]).code == 0).then_some(())
    });
}

/// The directory of a plugin's only release in a node's store.
fn release_dir(node: &DevNode, plugin: &str) -> PathBuf {
    let store = Path::new(&node.lua_dir).join("store").join(plugin);
    fs::read_dir(store).unwrap().next().unwrap().unwrap().path()
}

#[test]
fn sync_fails_and_changes_nothing_if_the_plugin_list_does_not_load() {
    let cluster = Cluster::start(1, 1);
    let path = plugins::working(cluster.temp(), "probe", "1.0.0");
    cluster.install(&path).ok();
    let (home, config) = new_node(&cluster, "kong-9");
    let conf = home.join("kong.conf");
    let text = fs::read_to_string(&conf)
        .unwrap()
        .replace("plugins = bundled", "plugins = bundled,ghost");
    fs::write(&conf, &text).unwrap();
    let output = sync(&config, &[]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("NODE_ALREADY_BROKEN"), "{output:?}");
    assert!(output.stderr.contains("ghost"), "{output:?}");
    assert_eq!(fs::read_to_string(&conf).unwrap(), text);

    // With `--best-effort` the gate only warns.
    let output = sync(&config, &["--best-effort"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stderr.contains("--best-effort"), "{output:?}");
    assert_eq!(fs::read_to_string(&conf).unwrap(), text);

    // `--once` is required.
    let usage = Command::new(kctl_binary())
        .args(["node-agent", "sync", "--config", "/x"])
        .output()
        .unwrap();
    assert_eq!(usage.status.code(), Some(exit_code::USAGE));
}
