//! Benchmarks: what kctl costs on top of Kong's own commands. docs/benchmarks.md explains the figures.

pub mod agent;
mod baseline;
pub mod commands;
pub mod configs;
pub mod fanout;
mod figures;
pub mod memory;
mod node;
pub mod plan;
mod plugin;
pub mod process;
pub mod rollout;
mod rounds;
pub mod unpack;
pub mod writes;

use std::path::{Path, PathBuf};

/// The path of another executable of this workspace, which lies beside the running one.
///
/// # Panics
/// If it is not built. The message has the command that builds it.
pub fn sibling(name: &str) -> PathBuf {
    let me = std::env::current_exe().unwrap();
    let path = me.parent().unwrap_or(Path::new("/")).join(name);
    assert!(path.exists(), "{} is not built: cargo build --profile dist --workspace --bins", path.display());
    path
}

/// A temporary directory that Kong's workers can read; they run as another user.
fn directory(prefix: &str) -> tempfile::TempDir {
    let temp = tempfile::Builder::new().prefix(prefix).tempdir().unwrap();
    std::fs::set_permissions(temp.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    temp
}

/// The number of threads of a member.
const THREADS: usize = 2;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build().unwrap()
}
