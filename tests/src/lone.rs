//! One Kong without an agent, for commands with `--local`.

use std::path::{Path, PathBuf};
use std::process::Command;

use procfs::process::Process;
use serde_json::Value;

use crate::cluster::{Cluster, KctlOutput};
use crate::process::stop;
use crate::shapes::text;

/// The node of a development cluster whose agent and member have ended.
#[derive(Debug)]
pub struct LoneKong {
    pub cluster: Cluster,
    pub node: Value,
}

impl LoneKong {
    pub fn start() -> Self {
        Self::of(Cluster::start_with(1, 1, &["--no-restart"]))
    }

    pub fn of(cluster: Cluster) -> Self {
        let node = cluster.node("kong-1");
        stop(&node["agent_pid"]);
        stop(&cluster.members()[0]["pid"]);
        Self { cluster, node }
    }

    pub fn temp(&self) -> &Path {
        self.cluster.temp()
    }

    pub fn directory(&self) -> PathBuf {
        self.temp().join("local")
    }

    /// `kctl ARGS --local --conf FILE`; other Kongs run on this machine too.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = self.cluster.command(args);
        command.args(["--local", "--conf", text(&self.node, "conf")]);
        command
            .env("KCTL_LOCAL_DIR", self.directory())
            .env("PATH", path_with_kong(&self.node));
        command
    }

    pub fn kctl(&self, args: &[&str]) -> KctlOutput {
        self.command(args).output().unwrap().into()
    }

    pub fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.kctl(&[args, &["-o", "json"]].concat()).ok()).unwrap()
    }

    pub fn install(&self, source: &Path) -> KctlOutput {
        self.kctl(&["plugin", "install", source.to_str().unwrap()])
    }

    pub fn loaded(&self, plugin: &str) -> Option<String> {
        self.cluster.loaded(&self.node, plugin)
    }
}

/// This process's `PATH`, after the directory of the node's Kong.
pub fn path_with_kong(node: &Value) -> String {
    let bin = Path::new(text(node, "kong"))
        .parent()
        .unwrap_or(Path::new("/"));
    format!("{}:{}", bin.display(), std::env::var("PATH").unwrap())
}

/// The ports on which a process listens.
pub fn listeners(pid: u32) -> Vec<u16> {
    let Ok(process) = Process::new(pid.cast_signed()) else {
        return Vec::new();
    };
    let sockets: Vec<_> = process
        .fd()
        .into_iter()
        .flatten()
        .flatten()
        .map(|fd| fd.target)
        .collect();
    let tcp = [process.tcp(), process.tcp6()]
        .into_iter()
        .flatten()
        .flatten();
    let listening = tcp.filter(|socket| socket.state == procfs::net::TcpState::Listen);
    let own = listening
        .filter(|socket| sockets.contains(&procfs::process::FDTarget::Socket(socket.inode)));
    own.map(|socket| socket.local_address.port()).collect()
}
