//! Acts on the Kongs of a development cluster: runs their commands, changes their configuration,
//! creates a route, and takes a plugin through its whole life cycle.
//!
//! Calling `.ok()` on kctl's output asserts that the command succeeded.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::cluster::{Cluster, proxy_header, request};
use crate::dev_node::DevNode;
use crate::process::wait_for_exit;
use crate::workers::{master_pid, replace_workers};
use crate::{plugins, until};

/// The string under `key` in a JSON object. Panics if there is none.
pub fn str_field<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap()
}

/// Runs a command of Kong, through the command line in `supervisor` if the node has one.
pub fn run_kong(node: &DevNode, args: &[&str]) -> String {
    let mut words = node
        .supervisor
        .split_whitespace()
        .chain([node.kong.as_str()]);
    let output = Command::new(words.next().unwrap())
        .args(words)
        .args(args)
        .output()
        .unwrap();
    String::from_utf8_lossy_owned([output.stdout, output.stderr].concat())
}

/// Loads the node's kong.conf without kctl, and waits until no earlier worker takes requests.
pub fn reload_by_hand(node: &DevNode) {
    replace_workers(Path::new(&node.prefix), || {
        for args in [
            vec!["prepare", "-c", &node.conf, "-p", &node.prefix],
            vec!["reload", "-p", &node.prefix],
        ] {
            let output = Command::new(&node.kong).args(&args).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
    });
}

/// Stops a node's Kong and waits for its master to exit. `kong stop` alone returns earlier, as soon
/// as the pid file is gone.
pub fn stop_kong(node: &DevNode) {
    let master = master_pid(Path::new(&node.prefix)).unwrap();
    let output = run_kong(node, &["stop", "-p", &node.prefix]);
    assert!(output.contains("Kong stopped"), "{output}");
    wait_for_exit(&master.into());
}

/// Sets these keys in a node's kong.conf, or deletes those with an empty value, and restarts its
/// Kong.
pub fn restart_with_settings(node: &DevNode, settings: &[(&str, &str)]) {
    let conf = &node.conf;
    let mut new_lines = Vec::new();
    for line in fs::read_to_string(conf).unwrap().lines() {
        let line_key = line.split('=').next().unwrap_or_default().trim();
        if settings.iter().all(|(key, _)| *key != line_key) {
            new_lines.push(line.to_owned());
        }
    }
    for (key, value) in settings {
        if !value.is_empty() {
            new_lines.push(format!("{key} = {value}"));
        }
    }
    fs::write(conf, new_lines.join("\n") + "\n").unwrap();

    // Kong can only restart if it was started before.
    let was_started = Path::new(&node.prefix).join(".kong_env").exists();
    let verb = if was_started { "restart" } else { "start" };
    let output = run_kong(node, &[verb, "-c", conf, "-p", &node.prefix]);
    assert!(output.contains("Kong started"), "{output}");
}

/// Waits until each proxy's responses carry this version in `x-tried`, the header that the test
/// plugins set. With `None`, the header must be absent. Control planes of a hybrid setup have no
/// proxy.
pub fn wait_until_served(nodes: &[DevNode], version: Option<&str>) {
    let proxies: Vec<&DevNode> = nodes
        .iter()
        .filter(|node| {
            !fs::read_to_string(&node.conf)
                .unwrap()
                .contains("role = control_plane")
        })
        .collect();
    assert!(!proxies.is_empty());
    until(&format!("every proxy to answer with {version:?}"), || {
        proxies
            .iter()
            .all(|node| proxy_header(node, "/r", "x-tried").as_deref() == version)
            .then_some(())
    });
}

pub fn create_entity(cluster: &Cluster, path: &str, body: Value) {
    let url = format!("{}{path}", cluster.nodes()[0].admin);
    let (code, response) = request(reqwest::Method::POST, &url, Some(body)).unwrap();
    assert_eq!(code, 201, "{path}: {response}");
}

/// Creates the route `/r` and enables the plugin on it. Nothing listens at its upstream's address.
pub fn use_on_route(cluster: &Cluster, plugin: &str) {
    use_on_route_to(cluster, plugin, "http://127.0.0.1:9");
}

/// Like [`use_on_route`], with an upstream that answers.
pub fn use_on_route_to(cluster: &Cluster, plugin: &str, upstream: &str) {
    create_entity(cluster, "/services", json!({"name": "s", "url": upstream}));
    create_entity(
        cluster,
        "/services/s/routes",
        json!({"name": "r", "paths": ["/r"]}),
    );
    attach(cluster, plugin);
}

/// Enables the plugin on the route that [`use_on_route`] created.
pub fn attach(cluster: &Cluster, plugin: &str) {
    create_entity(cluster, "/routes/r/plugins", json!({ "name": plugin }));
}

/// Installs and uses a plugin, upgrades it, tries an upgrade that Kong rejects, and undoes the
/// first upgrade. `configure_plugin` must configure the plugin on the route `/r`.
pub fn install_upgrade_and_undo(cluster: &Cluster, name: &str, configure_plugin: impl FnOnce()) {
    let root = cluster.temp().to_owned();
    cluster
        .install(&plugins::working(&root, name, "1.0.0"))
        .ok();
    configure_plugin();
    wait_until_served(&cluster.nodes(), Some("1.0.0"));

    cluster
        .install(&plugins::working(&root, name, "2.0.0"))
        .ok();
    wait_until_served(&cluster.nodes(), Some("2.0.0"));

    let output = cluster.install_without_lint(&plugins::broken_init_worker(&root, name, "3.0.0"));
    assert_ne!(output.code, 0, "{output:?}");
    wait_until_served(&cluster.nodes(), Some("2.0.0"));

    cluster.undo_release(name, &[]).ok();
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
}

/// Removes a plugin, and checks that no node has its files, lists it or runs it.
pub fn remove_and_verify(cluster: &Cluster, name: &str) {
    cluster.remove(name).ok();
    for node in cluster.nodes() {
        assert!(cluster.plugin_files(&node, name).is_empty());
        assert!(!cluster.plugins_directive(&node).contains(name));
    }
    wait_until_served(&cluster.nodes(), None);
}
