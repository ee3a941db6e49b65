//! Fixtures for the end-to-end tests and the benchmarks.
//!
//! Start with [`Cluster`], a cluster of real processes that tests use only from outside. Most tests
//! also write a plugin with [`plugins`], and wait for a condition with [`until`].
//!
//! May use: `kctl-net`, `kctl-package`, `kctl-rocks`, `kctl-stand-in`, `kctl-protocol`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

pub mod browser;
pub mod clients;
pub mod cluster;
pub mod container;
pub mod daemon;
pub mod database;
mod dev_node;
pub mod everyday;
pub mod exit_code;
pub mod extra_nodes;
pub mod go;
pub mod hosts;
pub mod kong_nodes;
pub mod local_kong;
pub mod machines;
pub mod native;
pub mod network_cluster;
pub mod node_invariants;
pub mod output;
pub mod packaged;
pub mod pipeline;
pub mod plugins;
pub mod process;
pub mod random;
pub mod relay;
pub mod resources;
pub mod rocks;
mod settle;
pub mod single_node;
mod skip;
pub mod small_filesystem;
pub mod wait;
pub mod web;
pub mod workers;

use std::path::{Path, PathBuf};

pub use cluster::Cluster;
pub use dev_node::DevNode;
pub use skip::skip;
pub use wait::until;

/// The absolute path of a file in this repository.
pub fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}
