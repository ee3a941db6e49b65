//! The system under test of the random command sequences.
//!
//! A [`Setup`] chooses Kong's mode, its users, and whether kctl runs as a cluster or with
//! `--local`. [`Gateway`] starts such Kongs with their routes, and runs kctl against them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, get, request};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::local_kong::LocalKong;
use kctl_tests::packaged::{Master, PackagedNode, can_switch_users};
use kctl_tests::{DevNode, until};
use serde_json::{Value, json};

use super::model::{Route, shared};
use super::rewriting;
use super::script::{Connections, Control, Language, Layout, Routes, Setup, Store};
use super::websockets::{self, UPSTREAM};
use crate::kong_setups::hybrid::{make_control_plane, make_data_plane, wait_for_data_planes};

/// Kong closes a websocket after this much silence, so it must outlast a test.
const READ_TIMEOUT_MS: u64 = 3_600_000;
const LOG_LINES: usize = 40;

#[expect(clippy::large_enum_variant, reason = "a test has only one")]
enum Kongs {
    Cluster(Cluster),
    /// One Kong without an agent, for `--local`.
    Local(LocalKong),
}

pub struct Gateway {
    pub setup: Setup,
    /// The nodes with the users and file owners of Kong's package. Empty for [`Layout::OneUser`].
    packaged: Vec<PackagedNode>,
    kongs: Kongs,
    /// Each node's entry in the cluster's `dev.json`. The first node always has an Admin API.
    pub nodes: Vec<DevNode>,
}

impl Gateway {
    pub fn start(setup: Setup) -> Self {
        let node_count = if setup.control == Control::Local {
            1
        } else {
            2
        };
        let member_count = 1;
        let cluster = Cluster::start_with(member_count, node_count, &["--no-restart"]);
        let nodes = cluster.nodes();
        let lua_path = rewriting::write_plugin(cluster.temp());
        for node in &nodes {
            configure(node, setup, &lua_path);
        }

        if setup.store.has_database() {
            create(&nodes[0], "/services", service());
            for route in routes(setup) {
                create(&nodes[0], "/services/shop/routes", route);
            }
        }
        if setup.store == Store::Hybrid {
            let certificate = make_control_plane(&cluster, &nodes[0]);
            make_data_plane(&nodes[1], &nodes[0], &certificate, &[("admin_listen", "")]);
            wait_for_data_planes(&nodes[0], 1);
        }

        let kongs = match setup.control {
            Control::Cluster => Kongs::Cluster(cluster),
            Control::Local => Kongs::Local(LocalKong::from_cluster(cluster)),
        };
        let mut gateway = Self {
            setup,
            packaged: Vec::new(),
            kongs,
            nodes,
        };
        match setup.layout {
            Layout::Packaged if can_switch_users() => gateway.convert_to_packaged(Master::Root),
            Layout::Rootless if can_switch_users() => {
                gateway.convert_to_packaged(Master::KongsUser)
            }
            _ => {}
        }

        if setup.store == Store::Posted {
            gateway.post_config(&[]);
        }
        gateway.wait_until_ready();
        if setup.store == Store::DbLess {
            // Without a database, kctl configures plugins by editing Kong's declarative file.
            until("kctl to own the files", || {
                (gateway.kctl(&["group", "set", "--own-config"]).code == 0).then_some(())
            });
        }
        gateway
    }

    /// Gives the nodes the users and file owners that Kong's package sets up.
    fn convert_to_packaged(&mut self, master: Master) {
        let convert = |node: &DevNode| PackagedNode::convert(self.cluster(), &node.id, master);
        self.packaged = self.nodes.iter().map(convert).collect();
        self.nodes = self
            .packaged
            .iter()
            .map(|packaged| packaged.node.clone())
            .collect();
        match &mut self.kongs {
            Kongs::Cluster(_) => self.packaged.iter_mut().for_each(PackagedNode::start_agent),
            Kongs::Local(local_kong) => local_kong.node = self.nodes[0].clone(),
        }
    }

    pub fn cluster(&self) -> &Cluster {
        match &self.kongs {
            Kongs::Cluster(cluster) | Kongs::Local(LocalKong { cluster, .. }) => cluster,
        }
    }

    /// The nodes that serve clients. In hybrid mode, the first node is Kong's control plane.
    pub fn proxies(&self) -> &[DevNode] {
        if self.setup.store == Store::Hybrid {
            &self.nodes[1..]
        } else {
            &self.nodes
        }
    }

    /// One node for each copy of the entities. Nodes with a database share one.
    pub fn stores(&self) -> &[DevNode] {
        if self.setup.store.has_database() {
            &self.nodes[..1]
        } else {
            &self.nodes
        }
    }

    /// Replaces the configuration of every node with the routes and these plugin entities.
    pub fn post_config(&self, plugins: &[Value]) {
        let mut service = service();
        service["routes"] = routes(self.setup).collect();
        let config = json!({"_format_version": "3.0", "services": [service], "plugins": plugins});
        for node in &self.nodes {
            let url = format!("{}/config", node.admin);
            until("Kong to accept the configuration", || {
                let (status, _) =
                    request(reqwest::Method::POST, &url, Some(config.clone())).ok()?;
                (status == 201).then_some(())
            });
        }
    }

    pub fn command(&self, args: &[&str]) -> Command {
        match &self.kongs {
            Kongs::Cluster(cluster) => cluster.command(args),
            Kongs::Local(local_kong) => local_kong.command(args),
        }
    }

    pub fn kctl(&self, args: &[&str]) -> KctlOutput {
        self.command(args).output().unwrap().into()
    }

    pub fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.kctl(&[args, &["-o", "json"]].concat()).ok()).unwrap()
    }

    pub fn status(&self) -> Value {
        self.json(&["status"])
    }

    /// Restarts every Kong, after an upgrade of its package where it has one.
    pub fn restart(&self) {
        self.packaged.iter().for_each(PackagedNode::upgrade_package);
        for node in &self.nodes {
            restart_with_settings(node, &[]);
        }
        self.wait_until_ready();
    }

    fn wait_until_ready(&self) {
        for node in self.proxies() {
            let url = format!("{}/{}", node.proxy, websockets::ROUTE);
            // Many answers in a row, because each may come from another worker.
            until("all workers to have the routes", || {
                (0..10)
                    .all(|_| matches!(get(&url), Ok((200, _))))
                    .then_some(())
            });
        }
        until("kctl to see that Kong is ready", || {
            self.status()["nodes"]
                .as_array()?
                .iter()
                .all(|node| node["ready"] == true)
                .then_some(())
        });
    }

    pub fn print_logs(&self) {
        let mut logs = match &self.kongs {
            Kongs::Cluster(cluster) => fs::read_dir(cluster.dir.join("log"))
                .unwrap()
                .map(|log| log.unwrap().path())
                .collect(),
            Kongs::Local(local_kong) => vec![local_kong.directory().join("state/log")],
        };
        logs.extend(
            self.nodes
                .iter()
                .map(|node| Path::new(&node.prefix).join("logs/error.log")),
        );
        for log in logs {
            let content = fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<&str> = content.lines().collect();
            eprintln!(
                "--- {}\n{}",
                log.display(),
                lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
            );
        }
    }
}

/// Restarts the node's Kong with the settings that the setup needs.
fn configure(node: &DevNode, setup: Setup, lua_path: &str) {
    // Two setups need a single worker. With websockets, one connection must keep all workers from
    // before a reload alive. With Go, Kong 3.4 can give the plugin the wrong configuration if it
    // has several workers.
    let needs_single_worker =
        setup.connections == Connections::Websockets || setup.language == Language::Go;
    let workers = if needs_single_worker { "1" } else { "2" };
    let plugins = format!("bundled,{}", shared::PLUGIN);
    let mut lines = vec![
        ("plugins", plugins.as_str()),
        ("lua_package_path", lua_path),
        ("nginx_main_worker_processes", workers),
        ("db_update_frequency", "0.5"),
        ("worker_state_update_frequency", "0.5"),
    ];
    let file = declarative_file(node);
    if setup.store == Store::DbLess {
        let mut content = format!(
            "_format_version: '3.0'\nservices:\n- {}\nroutes:\n",
            service()
        );
        for mut route in routes(setup) {
            route["service"] = "shop".into();
            content += &format!("- {route}\n");
        }
        fs::write(&file, content).unwrap();
        lines.extend([
            ("database", "off"),
            ("declarative_config", file.to_str().unwrap()),
        ]);
    }
    if setup.store == Store::Posted {
        lines.push(("database", "off"));
    }
    restart_with_settings(node, &lines);
}

pub fn declarative_file(node: &DevNode) -> PathBuf {
    Path::new(&node.conf).with_file_name("kong.yml")
}

fn service() -> Value {
    json!({"name": "shop", "url": format!("http://{}", *UPSTREAM), "read_timeout": READ_TIMEOUT_MS})
}

/// All routes of the setup. The route of the websockets is last, so a Kong that serves that route
/// has all others too.
fn routes(setup: Setup) -> impl Iterator<Item = Value> {
    let mut names = Vec::new();
    if setup.routes == Routes::Thousand {
        names.extend((0..1000).map(|number| format!("unused-{number}")));
    }
    names.extend(Route::ALL.iter().map(Route::to_string));
    names.extend([shared::ROUTE, websockets::ROUTE].map(str::to_owned));
    names
        .into_iter()
        .map(|name| json!({"name": name, "paths": [format!("/{name}")]}))
}

/// Creates an entity through the node's Admin API.
pub fn create(node: &DevNode, path: &str, body: Value) {
    let url = format!("{}{path}", node.admin);
    let (status, answer) = request(reqwest::Method::POST, &url, Some(body)).unwrap();
    assert_eq!(status, 201, "{path}: {answer}");
}
