//! The baseline for the agent, printed as "bare": only the steps that every change needs.
//!
//! It tests the new kong.conf with `kong config parse`, writes it, runs `kong prepare`, sends
//! SIGHUP, and waits for the new workers.

use std::fs;
use std::path::PathBuf;

use kctl_tests::workers::master_pid;
use rustix::process::{Pid, Signal, kill_process};

use super::rounds::Change;
use crate::harness;
use crate::harness::node::Node;

/// Environment for `kong config parse`: no database, no configuration, no reports to Kong.
const ISOLATED_ENV: [(&str, &str); 3] = [
    ("KONG_DATABASE", "off"),
    ("KONG_DECLARATIVE_CONFIG", ""),
    ("KONG_ANONYMOUS_REPORTS", "off"),
];

#[derive(Debug)]
pub struct BaselineLoop {
    pub node: Node,
    /// kong.conf without the plugin.
    original_conf: String,
    sources: PathBuf,
    round: usize,
}

impl BaselineLoop {
    pub fn new(node: Node, sources: PathBuf) -> Self {
        let original_conf = fs::read_to_string(node.conf()).unwrap();
        Self {
            node,
            original_conf,
            sources,
            round: 0,
        }
    }

    /// The text of kong.conf after the change.
    fn conf_after(&self, change: Change) -> String {
        let Some(version) = change.version() else {
            return self.original_conf.clone();
        };
        let source_dir = self
            .sources
            .join(format!("{}-{version}", harness::plugin::NAME));
        let plugins = format!("plugins = bundled,{}", harness::plugin::NAME);
        let path = format!(
            "lua_package_path = {0}/?.lua;{0}/?/init.lua;./?.lua;./?/init.lua;\n",
            source_dir.display()
        );
        self.original_conf.replace("plugins = bundled", &plugins) + &path
    }

    /// Creates a directory to test the new list in. This is not measured.
    pub fn create_scratch_dir(&mut self) -> PathBuf {
        self.round += 1;
        let scratch = self.node.path(&format!("s{}", self.round));
        fs::create_dir(&scratch).unwrap();
        fs::write(scratch.join("empty.yml"), "_format_version: \"3.0\"\n").unwrap();
        scratch
    }

    /// Makes the change with as few commands as possible, and waits until the new workers run.
    pub async fn apply(&self, change: Change, scratch: &std::path::Path) {
        let text = self.conf_after(change);
        let ready_status = self.node.ready_status().await;
        let old_workers = self.node.workers().serving;

        // Test the new configuration in a scratch prefix.
        let [scratch_conf, empty_config, scratch_prefix] =
            ["kong.conf", "empty.yml", "p"].map(|name| scratch.join(name));
        fs::write(&scratch_conf, &text).unwrap();
        let [scratch_conf, empty_config, scratch_prefix] =
            [&scratch_conf, &empty_config, &scratch_prefix].map(|path| path.to_string_lossy());
        self.node.run(
            &[
                "config",
                "parse",
                &empty_config,
                "-c",
                &scratch_conf,
                "-p",
                &scratch_prefix,
            ],
            &ISOLATED_ENV,
        );

        // Apply it to the node.
        fs::write(self.node.conf(), &text).unwrap();
        let conf = self.node.conf();
        let prefix = self.node.prefix();
        let conf = conf.to_string_lossy();
        let prefix = prefix.to_string_lossy();
        self.node.run(&["prepare", "-c", &conf, "-p", &prefix], &[]);

        // Reload.
        let master = master_pid(&self.node.prefix())
            .and_then(Pid::from_raw)
            .unwrap();
        kill_process(master, Signal::HUP).unwrap();
        self.node
            .wait_for_new_workers(&old_workers, change.version(), ready_status)
            .await;
        if change.version().is_none() {
            // Files can be deleted only once no worker can read them.
            self.node.wait_until_drained().await;
        }
    }
}
