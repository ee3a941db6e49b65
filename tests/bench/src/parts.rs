//! The benchmarks: one module for each part that users name on the command line.
//!
//! Each has a function `run`, which sets up what it needs, measures, and adds rows to the report.

pub mod agent;
pub mod configs;
pub mod dashboard;
pub mod declarative;
pub mod everyday;
pub mod fanout;
pub mod local;
pub mod memory;
pub mod plan;
pub mod rehearsal;
pub mod resolve;
pub mod rollout;
pub mod start;
pub mod throws;
pub mod traffic;
pub mod unpack;
pub mod writes;
