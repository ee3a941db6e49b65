//! Benchmarks: they measure the shipped executable, or say where they cannot. docs/benchmarks.md explains the figures.

pub mod agent;
mod baseline;
mod by_hand;
mod certificates;
pub mod commands;
pub mod configs;
pub mod dashboard;
pub mod fanout;
mod figures;
pub mod local;
pub mod machine;
pub mod memory;
mod node;
pub mod plan;
mod plugin;
pub mod process;
pub mod report;
pub mod resolve;
pub mod rollout;
mod rounds;
pub mod start;
pub mod throws;
pub mod traffic;
pub mod unpack;
pub mod writes;

use std::path::Path;

use crate::Cluster;

/// A cluster of `kctl dev`, with a real Kong and its Postgres server, or with the stand-in.
fn cluster(members: usize, nodes: usize, real: Option<(&Path, &str)>) -> Cluster {
    let flags = real.map(|(kong, postgres)| ["--kong", kong.to_str().unwrap(), "--pg", postgres]);
    let flags: Vec<&str> = flags
        .into_iter()
        .flatten()
        .chain(["--no-restart"])
        .collect();
    Cluster::start_with(members, nodes, &flags)
}

/// A temporary directory that Kong's workers can read; they run as another user.
fn directory(prefix: &str) -> tempfile::TempDir {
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

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .enable_all()
        .build()
        .unwrap()
}
