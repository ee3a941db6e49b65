//! What people do without kctl, on one node after the other: the steps of Kong's guide, or only the signal.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use kctl_tests::cluster::Cluster;
use kctl_tests::process::{signal, stop};
use kctl_tests::shapes::{kong, text};
use serde_json::Value;

use crate::harness::node::{Workers, master_pid};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(5);

/// The nodes of a development cluster, without their agents.
#[derive(Debug)]
pub struct ByHand {
    cluster: Cluster,
    nodes: Vec<Value>,
}

impl ByHand {
    pub fn new(cluster: Cluster) -> Self {
        let nodes = cluster.nodes();
        nodes.iter().for_each(|node| stop(&node["agent_pid"]));
        Self { cluster, nodes }
    }

    /// Copies the files of `source`, edits kong.conf, runs `kong prepare` and `kong reload`, and waits for the new version.
    pub fn install(&self, source: &Path, name: &str, version: &str) {
        for node in &self.nodes {
            let conf = text(node, "conf");
            let prefix = text(node, "prefix");
            let place = self.cluster.temp().join(text(node, "id"));
            assert!(
                Command::new("cp")
                    .arg("-rT")
                    .arg(source)
                    .arg(&place)
                    .status()
                    .unwrap()
                    .success()
            );

            let old = fs::read_to_string(conf).unwrap();
            let is_kept =
                |line: &&str| !line.starts_with("plugins") && !line.starts_with("lua_package_path");
            let kept: Vec<&str> = old.lines().filter(is_kept).collect();
            let lines = format!(
                "plugins = bundled,{name}\nlua_package_path = {}/?.lua;;",
                place.display()
            );
            fs::write(conf, format!("{}\n{lines}\n", kept.join("\n"))).unwrap();

            kong(node, &["prepare", "-c", conf, "-p", prefix]);
            self.reload(node, name, version, || {
                drop(kong(node, &["reload", "-c", conf, "-p", prefix]))
            });
        }
    }

    /// Sends SIGHUP and waits for the new workers. No way of changing a plugin can be faster.
    pub fn signal(&self, name: &str, version: &str) {
        for node in &self.nodes {
            let master = master_pid(Path::new(text(node, "prefix"))).unwrap();
            self.reload(node, name, version, || signal(&master.into(), "HUP"));
        }
    }

    /// Waits after `begin` until all workers are new and the Admin API names `version`.
    fn reload(&self, node: &Value, name: &str, version: &str, begin: impl FnOnce()) {
        let prefix = Path::new(text(node, "prefix"));
        let old = Workers::of(prefix).serving;
        begin();

        let start = Instant::now();
        while !Workers::of(prefix).replace(&old, old.len())
            || self.cluster.loaded(node, name).as_deref() != Some(version)
        {
            assert!(
                start.elapsed() < TIMEOUT,
                "{} did not load {name} {version}",
                prefix.display()
            );
            std::thread::sleep(POLL);
        }
    }
}
