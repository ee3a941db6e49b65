//! Command line of the daemon.

use std::ffi::OsString;
use std::process::ExitCode;

use kctl_net::daemon::Daemon;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Builder;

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

/// With more, a write takes longer, because Raft's tasks wake each other across threads.
const RAFT_THREADS: usize = 1;

/// Runs the daemon; exit codes as [`Daemon::run_main`].
pub fn main(args: Vec<OsString>) -> ExitCode {
    raise_open_files();
    // A runtime cannot be dropped inside another one, so this one is created first.
    let raft_runtime = &Builder::new_multi_thread()
        .worker_threads(RAFT_THREADS)
        .thread_name("raft")
        .enable_all()
        .build();
    DAEMON.run_main(DAEMON.command(), args, |_, config, shutdown| async move {
        let raft_runtime = raft_runtime
            .as_ref()
            .map_err(|e| Fault::new(Code::INTERNAL, format!("cannot start the runtime: {e}")))?;
        let ports = MemberPorts {
            raft_runtime: Some(raft_runtime.handle().clone()),
            ..MemberPorts::default()
        };
        server::run(MemberConfig::load(&config)?, ports, shutdown).await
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
