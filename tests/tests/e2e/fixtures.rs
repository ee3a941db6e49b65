//! Fixtures that only this executable needs. The others are in the `kctl_tests` library.

pub mod agent;
pub mod database;
pub mod exit_code;
pub mod node;
pub mod output;
