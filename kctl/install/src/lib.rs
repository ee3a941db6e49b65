//! Changes the plugins of a group: [`source`] packs them, [`install`] checks and uploads them and
//! asks the leader, [`operation`] follows it, and [`summary`] words the result.
//!
//! May use: `kctl-client`, `kctl-konnect`, `kctl-lint`, `kctl-net`, `kctl-package`,
//! `kctl-protocol`, `kctl-rocks`, `kctl-source`.

pub mod args;
pub mod batch;
pub mod catalogue;
pub mod check;
pub mod go_server;
pub mod install;
pub mod instances;
pub mod konnect;
pub mod libraries;
pub mod operation;
pub mod options;
pub mod rehearse;
pub mod release_diff;
pub mod removal;
mod reproduce;
pub mod resolve;
pub mod signature;
pub mod source;
pub mod summary;
