//! Nodes that join during the last step of a removal, the purge, which deletes the plugin's files.

use std::fs;
use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::Daemon;
use kctl_tests::extra_nodes::new_node;
use kctl_tests::output::assert_contains;
use kctl_tests::process::{freeze, signal};
use kctl_tests::{plugins, until};
use serde_json::Value;

fn start_kong(cluster: &Cluster, conf: &Path) {
    let node = &cluster.nodes()[0];
    let prefix = conf.with_file_name("prefix");
    let args = [
        "start",
        "-c",
        conf.to_str().unwrap(),
        "-p",
        prefix.to_str().unwrap(),
    ];
    let output = Command::new(&node.kong)
        .args(args)
        .current_dir("/")
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Stops the node's Kong when the test ends.
struct StopKongOnDrop<'a> {
    cluster: &'a Cluster,
    prefix: std::path::PathBuf,
}

impl Drop for StopKongOnDrop<'_> {
    fn drop(&mut self) {
        let kong = self.cluster.nodes()[0].kong.clone();
        let _ = Command::new(kong)
            .args(["stop", "-p", self.prefix.to_str().unwrap()])
            .output();
    }
}

fn last_step_named<'a>(operation: &'a Value, name: &str) -> &'a Value {
    operation["steps"]
        .as_array()
        .unwrap()
        .iter()
        .rfind(|s| s["name"] == name)
        .unwrap()
}

#[test]
fn nodes_that_join_during_a_purge_do_not_bring_the_plugin_back() {
    let cluster = Cluster::start(1, 2);
    let root = cluster.temp();
    let sources = plugins::working(root, "golden", "1.0.0");
    cluster.install(&sources).ok();

    // Pause the removal just before the purge.
    let args = [
        "plugin",
        "remove",
        "golden",
        "--all-nodes",
        "--yes",
        "--detach",
        "--waves",
        "100%",
        "--pause-after",
        "1",
    ];
    let output = cluster.kctl(&args);
    assert_eq!(output.code, 0, "{output:?}");

    let id = output.stdout.trim().to_owned();
    until("all nodes to drop the plugin", || {
        (cluster.operation(&id)["phase"] == "Paused").then_some(())
    });

    // Stop one agent, so that the deletion cannot finish.
    let frozen_node = cluster.nodes()[1].clone();
    freeze(&frozen_node.agent_pid);
    cluster
        .kctl(&["operation", "promote", &id, "--detach"])
        .ok();
    until("the first node's files to be gone", || {
        cluster
            .plugin_files(&cluster.nodes()[0], "golden")
            .is_empty()
            .then_some(())
    });

    // One node joins without the plugin. The other lists it, with files that were installed by
    // hand.
    let (bare_home, bare_config) = new_node(&cluster, "kong-bare");
    let (handmade_home, handmade_config) = new_node(&cluster, "kong-handmade");
    let conf = handmade_home.join("kong.conf");
    let text = fs::read_to_string(&conf)
        .unwrap()
        .replace("plugins = bundled\n", "plugins = bundled,golden\n");
    fs::write(
        &conf,
        format!(
            "{text}lua_package_path = {}/?.lua;./?.lua;./?/init.lua;\n",
            sources.display()
        ),
    )
    .unwrap();
    let _stop = [&bare_home, &handmade_home].map(|home| StopKongOnDrop {
        cluster: &cluster,
        prefix: home.join("prefix"),
    });
    start_kong(&cluster, &bare_home.join("kong.conf"));
    start_kong(&cluster, &conf);
    let _agents = [Daemon::agent(&bare_config), Daemon::agent(&handmade_config)];
    until("both to be part of the deletion", || {
        let operation = cluster.operation(&id);
        assert!(operation["finished_at"].is_null(), "{operation:#}");

        let nodes = last_step_named(&operation, "purge")["nodes"]
            .as_array()?
            .clone();
        let is_in_purge = |node: &str| nodes.iter().any(|n| n["node"] == node);
        (is_in_purge("kong-bare") && is_in_purge("kong-handmade")).then_some(())
    });

    signal(&frozen_node.agent_pid, "CONT");
    let operation = cluster.wait_until_ended(&id);
    assert_eq!(operation["phase"], "Succeeded", "{operation:#}");

    // `kong-bare` did not get the plugin. `kong-handmade` kept its own files, and reports them.
    let bare_conf = fs::read_to_string(bare_home.join("kong.conf")).unwrap();
    assert!(!bare_conf.contains("golden"), "{bare_conf}");
    assert_contains(&fs::read_to_string(&conf).unwrap(), "golden");
    assert!(sources.join("kong/plugins/golden/handler.lua").exists());
    until("the node to report its plugin", || {
        let unmanaged_plugins = cluster.json(&["node", "get", "kong-handmade"])["found"].clone();
        unmanaged_plugins
            .as_array()?
            .iter()
            .any(|f| f["name"] == "golden")
            .then_some(())
    });

    for node in cluster.nodes() {
        assert!(cluster.plugin_files(&node, "golden").is_empty());
        assert!(cluster.loaded_version(&node, "golden").is_none());
    }
}
