//! Changes a plugin without kctl, on one node after the other, as a baseline for a rollout.
//! It either follows the steps of Kong's guide, or only sends the reload signal.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use kctl_tests::DevNode;
use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::run_kong;
use kctl_tests::process::{signal, stop};

use crate::harness::node::{Workers, master_pid};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The nodes of a development cluster, without their agents.
#[derive(Debug)]
pub struct ByHand {
    cluster: Cluster,
    nodes: Vec<DevNode>,
}

impl ByHand {
    pub fn new(cluster: Cluster) -> Self {
        let nodes = cluster.nodes();
        nodes.iter().for_each(|node| stop(&node.agent_pid));
        Self { cluster, nodes }
    }

    /// Copies the files of `source`, edits kong.conf, runs `kong prepare` and `kong reload`, and
    /// waits for the new version.
    pub fn install(&self, source: &Path, name: &str, version: &str) {
        for node in &self.nodes {
            let conf = &node.conf;
            let prefix = &node.prefix;
            let plugin_dir = self.cluster.temp().join(&node.id);
            let copy_status = Command::new("cp")
                .arg("-rT")
                .arg(source)
                .arg(&plugin_dir)
                .status()
                .unwrap();
            assert!(copy_status.success());
            enable_in_conf(conf, name, &plugin_dir);

            run_kong(node, &["prepare", "-c", conf, "-p", prefix]);
            reload(&self.cluster, node, name, version, || {
                drop(run_kong(node, &["reload", "-c", conf, "-p", prefix]))
            });
        }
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
    reload(cluster, node, name, version, || {
        signal(&master.into(), "HUP")
    });
}

/// Calls `trigger`, then waits until all workers are new and the Admin API names `version`.
fn reload(cluster: &Cluster, node: &DevNode, name: &str, version: &str, trigger: impl FnOnce()) {
    let prefix = Path::new(&node.prefix);
    let old_workers = Workers::of(prefix).serving;
    trigger();

    let start = Instant::now();
    while !Workers::of(prefix).have_replaced(&old_workers, old_workers.len())
        || cluster.loaded_version(node, name).as_deref() != Some(version)
    {
        assert!(
            start.elapsed() < TIMEOUT,
            "{} did not load {name} {version}",
            prefix.display()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Replaces the lines `plugins` and `lua_package_path` of a kong.conf.
fn enable_in_conf(conf: &str, name: &str, plugin_dir: &Path) {
    let old_conf = fs::read_to_string(conf).unwrap();
    let other_lines: Vec<&str> = old_conf
        .lines()
        .filter(|line| !line.starts_with("plugins") && !line.starts_with("lua_package_path"))
        .collect();
    let lines = format!(
        "plugins = bundled,{name}\nlua_package_path = {}/?.lua;;",
        plugin_dir.display()
    );
    fs::write(conf, format!("{}\n{lines}\n", other_lines.join("\n"))).unwrap();
}
