//! Keeps the data that is too large or too secret for the Raft log.
//!
//! - [`artifacts`]: files that a majority of the members stores, by their digest
//! - [`vault`]: encrypts secrets before they become artifacts or replicated state
//! - [`backup`]: the replicated state and all artifacts in one archive
//! - [`member_report`]: each member's report of what it has stored
//!
//! May use: `kctl-protocol`, `kctl-package`, `kctl-net`, `kctl-state`, `kctl-raft`.

pub mod artifacts;
pub mod backup;
pub mod member_report;
pub mod vault;
