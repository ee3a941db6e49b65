//! Changes a plugin without kctl, on one node after the other, as a baseline for a rollout.
//! It either follows the steps of Kong's guide, or only sends the reload signal.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use kctl_tests::DevNode;
use kctl_tests::cluster::{Cluster, request};
use kctl_tests::kong_nodes::{run_kong, str_field};
use kctl_tests::process::{signal, stop};
use kctl_tests::workers::{Workers, master_pid};
use reqwest::Method;

const TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The nodes of a development cluster, without their agents.
#[derive(Debug)]
pub struct ByHand {
    pub cluster: Cluster,
    nodes: Vec<DevNode>,
    /// The custom plugins in kong.conf.
    plugins: BTreeSet<String>,
}

impl ByHand {
    pub fn new(cluster: Cluster) -> Self {
        let nodes = cluster.nodes();
        nodes.iter().for_each(|node| stop(&node.agent_pid));
        Self {
            cluster,
            nodes,
            plugins: BTreeSet::new(),
        }
    }

    /// Copies the files of `source`, edits kong.conf, runs `kong prepare` and `kong reload`, and
    /// waits for the new version.
    pub fn install(&mut self, source: &Path, name: &str, version: &str) {
        self.plugins.insert(name.to_owned());
        for node in &self.nodes {
            let copy_status = Command::new("cp")
                .arg("-rT")
                .arg(source)
                .arg(self.lua_dir(node))
                .status()
                .unwrap();
            assert!(copy_status.success());
            self.edit_and_reload(node, name, Some(version));
        }
    }

    /// Deletes the plugin's configurations, reloads each node without it, and deletes its files.
    pub fn remove(&mut self, name: &str) {
        let first_node = &self.nodes[0];
        for entity in self.cluster.entities(first_node, name).unwrap() {
            let url = format!("{}/plugins/{}", first_node.admin, str_field(&entity, "id"));
            let (status, answer) = request(Method::DELETE, &url, None).unwrap();
            assert_eq!(status, 204, "{answer}");
        }
        self.plugins.remove(name);
        for node in &self.nodes {
            self.edit_and_reload(node, name, None);
        }
        for node in &self.nodes {
            fs::remove_dir_all(self.lua_dir(node).join("kong/plugins").join(name)).unwrap();
        }
    }

    fn lua_dir(&self, node: &DevNode) -> PathBuf {
        self.cluster.temp().join(&node.id)
    }

    fn edit_and_reload(&self, node: &DevNode, name: &str, version: Option<&str>) {
        let conf = &node.conf;
        let prefix = &node.prefix;
        enable_in_conf(conf, &self.plugins, &self.lua_dir(node));
        run_kong(node, &["prepare", "-c", conf, "-p", prefix]);
        reload(&self.cluster, node, name, version, || {
            drop(run_kong(node, &["reload", "-c", conf, "-p", prefix]))
        });
    }

    /// Sends SIGHUP and waits for the new workers. No way of changing a plugin can be faster.
    pub fn signal(&self, name: &str, version: &str) {
        for node in &self.nodes {
            reload_by_signal(&self.cluster, node, name, version);
        }
    }
}

/// Sends SIGHUP to one node, and waits for its new workers.
pub fn reload_by_signal(cluster: &Cluster, node: &DevNode, name: &str, version: &str) {
    let master = master_pid(Path::new(&node.prefix)).unwrap();
    reload(cluster, node, name, Some(version), || {
        signal(&master.into(), "HUP")
    });
}

/// Calls `trigger`, then waits until all workers are new and the Admin API names `version`, or
/// no such plugin for `None`.
fn reload(
    cluster: &Cluster,
    node: &DevNode,
    name: &str,
    version: Option<&str>,
    trigger: impl FnOnce(),
) {
    let prefix = Path::new(&node.prefix);
    let old_workers = Workers::of(prefix).serving;
    trigger();

    poll_until(&format!("{} to have {name} {version:?}", node.id), || {
        Workers::of(prefix).have_replaced(&old_workers, old_workers.len())
            && cluster.loaded_version(node, name).as_deref() == version
    });
}

/// Polls at a fixed interval. The growing pauses of the tests' waits would count against the
/// baseline.
pub fn poll_until(what: &str, is_done: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < TIMEOUT, "waited {TIMEOUT:?} for {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Replaces the lines `plugins` and `lua_package_path` of a kong.conf.
fn enable_in_conf(conf: &str, plugins: &BTreeSet<String>, plugin_dir: &Path) {
    let old_conf = fs::read_to_string(conf).unwrap();
    let other_lines: Vec<&str> = old_conf
        .lines()
        .filter(|line| !line.starts_with("plugins") && !line.starts_with("lua_package_path"))
        .collect();
    let names: String = plugins
        .iter()
        .flat_map(|name| [",", name.as_str()])
        .collect();
    let lines = format!(
        "plugins = bundled{names}\nlua_package_path = {}/?.lua;;",
        plugin_dir.display()
    );
    fs::write(conf, format!("{}\n{lines}\n", other_lines.join("\n"))).unwrap();
}
