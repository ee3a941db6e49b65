//! kctl gives no user of a node more rights than Kong does (I26). docs/maintainers/security-tests.md
//! names these tests.
//!
//! The node is set up as by Kong's package: the agent runs as root, Kong's own user owns Kong's
//! files, and the master runs as either. Each run of the `kong` executable appends `call by UID`
//! and its environment to a log, from which the tests learn who ran it.

mod boot_gate;
mod directories;
mod kongs_user;
mod local_user;

use std::path::PathBuf;
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::packaged::{
    Master, PackagedNode, can_switch_users, chown_to_kong, write_with_mode,
};
use kctl_tests::plugins;

const PLUGIN: &str = "probe";
/// Stands for a password that only root may read.
const ROOT_SECRET: &str = "only-for-root";

/// A cluster with one packaged node.
struct Site {
    kong: PackagedNode,
    cluster: Cluster,
}

impl Site {
    /// Returns `None` if the test must be skipped, because it cannot switch users.
    fn without_agent(master: Master) -> Option<Self> {
        let cluster = can_switch_users().then(|| Cluster::start_with(1, 1, &["--no-restart"]))?;
        Some(Self {
            kong: PackagedNode::convert(&cluster, "kong-1", master),
            cluster,
        })
    }

    /// Like [`Self::without_agent`], with a running agent. `master` says who runs Kong's master.
    fn start(master: Master) -> Option<Self> {
        let mut site = Self::without_agent(master)?;
        site.kong.start_agent();
        Some(site)
    }

    fn start_kong(&self) {
        restart_with_settings(&self.kong.node, &[]);
    }

    /// A path in the node's home, which belongs to root.
    fn path(&self, path: &str) -> PathBuf {
        self.kong.home.join(path)
    }

    /// Installs a working release of [`PLUGIN`].
    fn install(&self, version: &str) -> KctlOutput {
        self.install_with(version, &[])
    }

    fn install_with(&self, version: &str, flags: &[&str]) -> KctlOutput {
        let source = plugins::working(self.cluster.temp(), PLUGIN, version);
        let source = source.to_str().unwrap();
        let mut args = vec!["plugin", "install", source, "--all-nodes"];
        args.extend(["--timeout", "90s"]);
        args.extend(flags);
        self.cluster.kctl(&args)
    }

    #[track_caller]
    fn assert_runs(&self, version: &str) {
        assert_eq!(
            self.cluster
                .loaded_version(&self.kong.node, PLUGIN)
                .as_deref(),
            Some(version)
        );
    }

    /// Builds the command `kctl doctor --local` for this node.
    fn doctor(&self, flags: &[&str]) -> Command {
        let node = &self.kong.node;
        let mut command = self.cluster.command(&["doctor", "--local"]);
        command
            .args(["--conf", &node.conf])
            .args(["--kong", &node.kong])
            .args(flags);
        command
    }

    /// Whether Kong's executable ran as root since its log of calls was last cleared.
    fn has_run_kong_as_root(&self) -> bool {
        self.kong.calls().contains("call by 0")
    }

    /// Makes Kong's executable, which is a wrapper script here, run a line of shell first.
    fn before_each_command(&self, line: &str) {
        let script = std::fs::read_to_string(&self.kong.node.kong).unwrap();
        let edited = self.path("bin/edited");
        write_with_mode(
            &edited,
            &script.replace("\nexec ", &format!("\n{line}\nexec ")),
            0o755,
        );
        chown_to_kong(&edited);
        std::fs::rename(edited, &self.kong.node.kong).unwrap();
    }
}

fn run(command: &mut Command) -> KctlOutput {
    command.output().unwrap().into()
}
