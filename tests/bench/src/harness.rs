//! Benchmarks: they measure the shipped executable, or say where they cannot. docs/benchmarks.md explains the figures.

pub mod certificates;
pub mod client;
pub mod commands;
pub mod figures;
pub mod machine;
pub mod node;
pub mod plugin;
pub mod report;

use std::path::Path;

use kctl_tests::Cluster;

/// A cluster of `kctl dev`, with a real Kong and its Postgres server, or with the stand-in.
pub fn cluster(members: usize, nodes: usize, real: Option<(&Path, &str)>) -> Cluster {
    let flags = real.map(|(kong, postgres)| ["--kong", kong.to_str().unwrap(), "--pg", postgres]);
    let flags: Vec<&str> = flags
        .into_iter()
        .flatten()
        .chain(["--no-restart"])
        .collect();
    Cluster::start_with(members, nodes, &flags)
}

/// A temporary directory that Kong's workers can read; they run as another user.
pub fn directory(prefix: &str) -> tempfile::TempDir {
    let temp = tempfile::Builder::new().prefix(prefix).tempdir().unwrap();
    std::fs::set_permissions(
        temp.path(),
        std::os::unix::fs::PermissionsExt::from_mode(0o755),
    )
    .unwrap();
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
