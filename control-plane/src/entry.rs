//! Command line of the daemon.

use std::ffi::OsString;
use std::process::ExitCode;

use kctl_net::daemon::Daemon;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::MemberConfig;
use crate::ports::MemberPorts;
use crate::server;

/// Name and command line of the daemon.
pub const DAEMON: Daemon = Daemon {
    name: "kctl-control-plane",
    about: "One member of kctl's control plane",
    config_env: "KCTL_MEMBER_CONFIG",
    // openraft warns of every message that an absent member misses; `absences` logs that once.
    log: "info,openraft=error,openraft::replication::snapshot_transmitter=off,sled=warn,h2=warn,tower=warn",
    threads: 2,
};

/// Runs the daemon; exit codes as [`Daemon::run_main`].
pub fn main(args: Vec<OsString>) -> ExitCode {
    raise_open_files();
    DAEMON.run_main(DAEMON.command(), args, |_, config, shutdown| async move {
        server::run(
            MemberConfig::load(&config)?,
            MemberPorts::default(),
            shutdown,
        )
        .await
    })
}

/// Raises the limit of open files to the system's maximum. Each agent has one or two connections,
/// and the default is usually 1024.
pub fn raise_open_files() {
    let hard_limit = getrlimit(Resource::Nofile).maximum;
    let _denied = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: hard_limit,
            maximum: hard_limit,
        },
    );
}
