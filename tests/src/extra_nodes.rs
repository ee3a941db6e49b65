//! Adds nodes to a running development cluster, by copying the configuration of its first node.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_stand_in::dev::ports;

use crate::cluster::Cluster;
use crate::dev_node::DevNode;

/// The path of the agent's configuration on a node of a development cluster.
pub fn agent_config(node: &DevNode) -> PathBuf {
    Path::new(&node.conf).with_file_name("agent.toml")
}

/// Prepares a new node of the same cluster and database, without starting anything. Returns its
/// directory, which has the kong.conf, and the path of its agent's configuration.
pub fn new_node(cluster: &Cluster, id: &str) -> (PathBuf, PathBuf) {
    new_node_in(cluster, id, "default")
}

/// Like [`new_node`], in another group.
pub fn new_node_in(cluster: &Cluster, id: &str, group: &str) -> (PathBuf, PathBuf) {
    let template_node = &cluster.nodes()[0];
    let home = cluster.dir.join("nodes").join(id);
    fs::create_dir_all(&home).unwrap();

    // The new Kong gets its own prefix and ports, and none of the installed plugins.
    let mut ports = ports::reserve(3).unwrap().into_iter();
    let mut conf = String::new();
    for line in fs::read_to_string(&template_node.conf).unwrap().lines() {
        let key = line.split('=').next().unwrap().trim();
        conf += &match key {
            "prefix" => format!("prefix = {}\n", home.join("prefix").display()),
            "proxy_listen" | "admin_listen" | "status_listen" => {
                format!("{key} = 127.0.0.1:{}\n", ports.next().unwrap())
            }
            "plugins" => "plugins = bundled\n".into(),
            "lua_package_path" => String::new(),
            _ => format!("{line}\n"),
        };
    }
    fs::write(home.join("kong.conf"), conf).unwrap();

    let agent_toml = fs::read_to_string(agent_config(template_node))
        .unwrap()
        .replace(&template_node.id, id);
    let agent_toml = agent_toml.replace("group = \"default\"", &format!("group = {group:?}"));
    let config = home.join("agent.toml");
    // This may fail: while no member runs, the token stays empty and the node cannot join.
    let output = cluster.kctl(&["node", "token", "create", "--group", group]);
    let token = output.stdout.split_whitespace().last().unwrap_or_default();
    fs::write(&config, format!("join_token = \"{token}\"\n{agent_toml}")).unwrap();
    (home, config)
}
