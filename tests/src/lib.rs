//! Fixtures for the end-to-end tests and the benchmarks.
//!
//! Start with [`Cluster`], a cluster of real processes that tests use only from outside. Most tests
//! also write a plugin with [`plugins`], and wait for a condition with [`until`].

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

pub mod browser;
pub mod clients;
pub mod cluster;
pub mod container;
pub mod daemon;
// RENAME: random
pub mod dice;
pub mod fleet;
pub mod go;
pub mod history;
pub mod hosts;
// RENAME: local_kong
pub mod lone;
pub mod machines;
// RENAME: raft_members
pub mod members;
// RENAME: network_cluster
pub mod net;
// RENAME: extra_nodes
pub mod newcomer;
pub mod node_invariants;
pub mod packaged;
pub mod plugins;
pub mod process;
pub mod relay;
pub mod resources;
pub mod rocks;
mod settle;
// RENAME: kong_nodes
pub mod shapes;
mod skip;
pub mod small_filesystem;
pub mod wait;
pub mod web;

pub use cluster::Cluster;
pub use skip::skip;
pub use wait::until;
