//! The code that several benchmarks share: clusters, a plugin, statistics and the report.

pub mod certificates;
pub mod client;
pub mod commands;
pub mod figures;
pub mod machine;
pub mod node;
pub mod plugin;
pub mod report;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kctl_tests::Cluster;

/// A real Kong with its database. Without one, the benchmarks use the stand-in.
#[derive(Clone, Copy, Debug)]
pub struct RealKong<'a> {
    pub executable: &'a Path,
    pub postgres_url: &'a str,
}

/// Starts a cluster with `kctl dev`. A process that a benchmark stops is not restarted.
pub fn start_cluster(members: usize, nodes: usize, real_kong: Option<RealKong<'_>>) -> Cluster {
    let mut flags = Vec::new();
    if let Some(kong) = real_kong {
        flags.extend(["--kong", kong.executable.to_str().unwrap()]);
        flags.extend(["--pg", kong.postgres_url]);
    }
    flags.push("--no-restart");
    Cluster::start_with(members, nodes, &flags)
}

/// Creates a temporary directory that Kong's workers can read; they run as another user.
pub fn create_temp_dir(prefix: &str) -> tempfile::TempDir {
    let temp = tempfile::Builder::new().prefix(prefix).tempdir().unwrap();
    fs::set_permissions(temp.path(), Permissions::from_mode(0o755)).unwrap();
    temp
}

/// Threads for clients and simulated agents: as many as a member has.
const THREADS: usize = 2;

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .enable_all()
        .build()
        .unwrap()
}
