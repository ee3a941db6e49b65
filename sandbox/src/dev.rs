//! A cluster on one machine: members, Kong nodes and agents as separate processes, with all files
//! in one directory.
//!
//! ```text
//! plan (directories, ports, configuration files) ──▶ supervise (start, restart, dev.json) ──▶ health
//! ```

pub mod access;
pub mod health;
pub mod plan;
pub mod ports;
pub mod postgres;
mod start_failure;
pub mod supervise;

pub use plan::{DevOptions, DevPlan};
