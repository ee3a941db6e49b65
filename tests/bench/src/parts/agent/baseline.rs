//! The bare loop: only what every change needs. That is Kong's commands in order, the edit of kong.conf, the signal, and the wait
//! for the workers.

use std::fs;
use std::path::PathBuf;

use rustix::process::{Pid, Signal, kill_process};

use super::rounds::Change;
use crate::harness;
use crate::harness::node::{Node, master_pid};

/// Environment for `kong config parse`: no database, no configuration, no reports to Kong.
const ISOLATED: [(&str, &str); 3] = [
    ("KONG_DATABASE", "off"),
    ("KONG_DECLARATIVE_CONFIG", ""),
    ("KONG_ANONYMOUS_REPORTS", "off"),
];

#[derive(Debug)]
pub struct BaselineLoop {
    pub node: Node,
    /// kong.conf without the plugin.
    plain: String,
    sources: PathBuf,
    round: usize,
}

impl BaselineLoop {
    pub fn new(node: Node, sources: PathBuf) -> Self {
        let plain = fs::read_to_string(node.conf()).unwrap();
        Self {
            node,
            plain,
            sources,
            round: 0,
        }
    }

    /// The text of kong.conf after the change.
    fn text(&self, change: Change) -> String {
        let Some(version) = change.version() else {
            return self.plain.clone();
        };
        let place = self
            .sources
            .join(format!("{}-{version}", harness::plugin::NAME));
        let plugins = format!("plugins = bundled,{}", harness::plugin::NAME);
        let path = format!(
            "lua_package_path = {0}/?.lua;{0}/?/init.lua;./?.lua;./?/init.lua;\n",
            place.display()
        );
        self.plain.replace("plugins = bundled", &plugins) + &path
    }

    /// Creates a directory to test the new list in. This is not measured.
    pub fn scratch(&mut self) -> PathBuf {
        self.round += 1;
        let scratch = self.node.path(&format!("s{}", self.round));
        fs::create_dir(&scratch).unwrap();
        fs::write(scratch.join("empty.yml"), "_format_version: \"3.0\"\n").unwrap();
        scratch
    }

    /// Makes the change with as few commands as possible, and waits until the new workers run.
    pub async fn go(&self, change: Change, scratch: &std::path::Path) {
        let text = self.text(change);
        let ready = self.node.ready().await;
        let old = self.node.workers().serving;
        let [trial, empty, there] = ["kong.conf", "empty.yml", "p"].map(|name| scratch.join(name));
        fs::write(&trial, &text).unwrap();
        let [trial, empty, there] = [&trial, &empty, &there].map(|path| path.to_string_lossy());
        self.node.run(
            &["config", "parse", &empty, "-c", &trial, "-p", &there],
            &ISOLATED,
        );
        fs::write(self.node.conf(), &text).unwrap();
        let conf = self.node.conf();
        let prefix = self.node.prefix();
        let conf = conf.to_string_lossy();
        let prefix = prefix.to_string_lossy();
        self.node.run(&["prepare", "-c", &conf, "-p", &prefix], &[]);
        let master = master_pid(&self.node.prefix())
            .and_then(Pid::from_raw)
            .unwrap();
        kill_process(master, Signal::HUP).unwrap();
        self.node.turnover(&old, change.version(), ready).await;
        if change.version().is_none() {
            // Files can be deleted only once no worker can read them.
            self.node.drained().await;
        }
    }
}
