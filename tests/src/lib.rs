//! Shared parts of the end-to-end tests, above all a cluster of real processes that tests use only from outside; and
//! the benchmarks.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

pub mod browser;
pub mod clients;
pub mod cluster;
pub mod container;
pub mod daemon;
pub mod dice;
pub mod fleet;
pub mod go;
pub mod history;
pub mod hosts;
pub mod lone;
pub mod machines;
pub mod members;
pub mod net;
pub mod newcomer;
pub mod node_invariants;
pub mod packaged;
pub mod plugins;
pub mod process;
pub mod relay;
pub mod resources;
pub mod rocks;
mod settle;
pub mod shapes;
mod skip;
pub mod small_filesystem;
pub mod wait;
pub mod web;

pub use cluster::Cluster;
pub use skip::skip;
pub use wait::until;
