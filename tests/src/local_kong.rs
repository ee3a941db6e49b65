//! One Kong without an agent, for commands with `--local`.

use std::path::{Path, PathBuf};
use std::process::Command;

use procfs::process::Process;
use serde_json::Value;

use crate::cluster::{Cluster, KctlOutput};
use crate::dev_node::DevNode;
use crate::process::stop;

/// The node of a development cluster whose agent and member have ended.
#[derive(Debug)]
pub struct LocalKong {
    pub cluster: Cluster,
    pub node: DevNode,
}

impl LocalKong {
    pub fn start() -> Self {
        Self::from_cluster(Cluster::start_with(1, 1, &["--no-restart"]))
    }

    /// Stops the agent and the member of a cluster that was started with `--no-restart`.
    pub fn from_cluster(cluster: Cluster) -> Self {
        let node = cluster.node("kong-1");
        stop(&node.agent_pid);
        stop(&cluster.members()[0]["pid"]);
        Self { cluster, node }
    }

    pub fn temp(&self) -> &Path {
        self.cluster.temp()
    }

    /// The directory in which `--local` keeps its state.
    pub fn directory(&self) -> PathBuf {
        self.temp().join("local")
    }

    /// Builds `kctl ARGS --local --conf FILE`. It names the file because other Kongs run here too.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = self.cluster.command(args);
        command.args(["--local", "--conf", &self.node.conf]);
        command
            .env("KCTL_LOCAL_DIR", self.directory())
            .env("PATH", path_with_kong(&self.node.kong));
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

    pub fn loaded_version(&self, plugin: &str) -> Option<String> {
        self.cluster.loaded_version(&self.node, plugin)
    }
}

/// This process's `PATH`, after the directory of the executable `kong`.
pub fn path_with_kong(kong: &str) -> String {
    let bin = Path::new(kong).parent().unwrap_or(Path::new("/"));
    format!("{}:{}", bin.display(), std::env::var("PATH").unwrap())
}

/// The ports on which a process listens.
pub fn listening_ports(pid: u32) -> Vec<u16> {
    let Ok(process) = Process::new(pid.cast_signed()) else {
        return Vec::new();
    };
    let open_files: Vec<_> = process
        .fd()
        .into_iter()
        .flatten()
        .flatten()
        .map(|fd| fd.target)
        .collect();

    // These tables list the sockets of all processes in the network namespace.
    let tcp_sockets = [process.tcp(), process.tcp6()]
        .into_iter()
        .flatten()
        .flatten();
    tcp_sockets
        .filter(|socket| socket.state == procfs::net::TcpState::Listen)
        .filter(|socket| open_files.contains(&procfs::process::FDTarget::Socket(socket.inode)))
        .map(|socket| socket.local_address.port())
        .collect()
}
