//! Changes the configuration of nodes in a development cluster, and runs a plugin's whole life cycle on them.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::cluster::{Cluster, header, request};
use crate::process::until_ended;
use crate::{plugins, until};

pub fn text<'a>(node: &'a Value, key: &str) -> &'a str {
    node[key].as_str().unwrap()
}

/// Runs a command of Kong, through the command line in `supervisor` if the node has one.
pub fn kong(node: &Value, args: &[&str]) -> String {
    let supervisor = node["supervisor"].as_str().unwrap_or_default();
    let mut words = supervisor.split_whitespace().chain([text(node, "kong")]);
    let ended = Command::new(words.next().unwrap())
        .args(words)
        .args(args)
        .output()
        .unwrap();
    String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned()
}

/// Stops a node's Kong. `kong stop` returns when the pid file is gone, which is shortly before the end.
pub fn stop_kong(node: &Value) {
    let master =
        fs::read_to_string(Path::new(text(node, "prefix")).join("pids/nginx.pid")).unwrap();
    let said = kong(node, &["stop", "-p", text(node, "prefix")]);
    assert!(said.contains("Kong stopped"), "{said}");
    until_ended(&master.trim().parse().unwrap());
}

/// Sets these keys in a node's kong.conf, or deletes those with an empty value, and restarts its Kong.
pub fn reshape(node: &Value, lines: &[(&str, &str)]) {
    let conf = text(node, "conf");
    let old = fs::read_to_string(conf).unwrap();
    let key = |line: &str| line.split('=').next().unwrap_or_default().trim().to_owned();
    let kept = old
        .lines()
        .filter(|line| lines.iter().all(|(k, _)| key(line) != *k));
    let new = lines.iter().filter(|(_, value)| !value.is_empty());
    let new = new.map(|(key, value)| format!("{key} = {value}"));
    fs::write(
        conf,
        kept.map(str::to_owned)
            .chain(new)
            .collect::<Vec<_>>()
            .join("\n")
            + "\n",
    )
    .unwrap();
    // Kong can only restart if it was started before.
    let known = Path::new(text(node, "prefix")).join(".kong_env").exists();
    let verb = if known { "restart" } else { "start" };
    let said = kong(node, &[verb, "-c", conf, "-p", text(node, "prefix")]);
    assert!(said.contains("Kong started"), "{said}");
}

/// Waits until each proxy's responses carry this version of the plugin. Control planes of a hybrid setup have no proxy.
pub fn until_served(nodes: &[Value], version: Option<&str>) {
    let proxies: Vec<&Value> = nodes
        .iter()
        .filter(|node| {
            !fs::read_to_string(text(node, "conf"))
                .unwrap()
                .contains("role = control_plane")
        })
        .collect();
    assert!(!proxies.is_empty());
    until(&format!("every proxy to answer with {version:?}"), || {
        proxies
            .iter()
            .all(|node| header(node, "/r", "x-tried").as_deref() == version)
            .then_some(())
    });
}

fn create(cluster: &Cluster, path: &str, body: Value) {
    let url = format!("{}{path}", text(&cluster.nodes()[0], "admin"));
    let (code, said) = request(reqwest::Method::POST, &url, Some(body)).unwrap();
    assert_eq!(code, 201, "{path}: {said}");
}

/// Creates the route `/r` and enables the plugin on it.
pub fn use_on_route(cluster: &Cluster, plugin: &str) {
    use_on_route_to(cluster, plugin, "http://127.0.0.1:9");
}

/// Like [`use_on_route`], with an upstream that answers.
pub fn use_on_route_to(cluster: &Cluster, plugin: &str, upstream: &str) {
    create(cluster, "/services", json!({"name": "s", "url": upstream}));
    create(
        cluster,
        "/services/s/routes",
        json!({"name": "r", "paths": ["/r"]}),
    );
    attach(cluster, plugin);
}

/// Enables the plugin on the route that [`use_on_route`] created.
pub fn attach(cluster: &Cluster, plugin: &str) {
    create(cluster, "/routes/r/plugins", json!({ "name": plugin }));
}

/// Installs and uses a plugin, upgrades it, tries an upgrade that Kong rejects, and undoes the first upgrade.
pub fn comes(cluster: &Cluster, name: &str, in_use: impl FnOnce()) {
    let root = cluster.temp().to_owned();
    let installed = cluster.install(&plugins::good(&root, name, "1.0.0"));
    assert_eq!(installed.code, 0, "{installed:?}");
    in_use();
    until_served(&cluster.nodes(), Some("1.0.0"));
    let upgraded = cluster.install(&plugins::good(&root, name, "2.0.0"));
    assert_eq!(upgraded.code, 0, "{upgraded:?}");
    until_served(&cluster.nodes(), Some("2.0.0"));
    let refused = cluster.install_unjudged(&plugins::broken_init_worker(&root, name, "3.0.0"));
    assert_ne!(refused.code, 0, "{refused:?}");
    until_served(&cluster.nodes(), Some("2.0.0"));
    let undone = cluster.kctl(&["plugin", "undo", name, "--all-nodes", "--yes"]);
    assert_eq!(undone.code, 0, "{undone:?}");
    until_served(&cluster.nodes(), Some("1.0.0"));
}

pub fn goes(cluster: &Cluster, name: &str) {
    let removed = cluster.remove(name);
    assert_eq!(removed.code, 0, "{removed:?}");
    for node in cluster.nodes() {
        assert!(cluster.files(&node, name).is_empty());
        assert!(!cluster.directive(&node).contains(name));
    }
    until_served(&cluster.nodes(), None);
}
