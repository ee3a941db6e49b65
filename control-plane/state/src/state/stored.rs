//! The disk format: the types that members write to the Raft log, to snapshots and to backups.
//!
//! The log holds [`command::Command`]s, and a snapshot holds a [`model::ClusterState`]. The other
//! files have the parts of these two. No command handler lives here: each is in the parent folder,
//! and re-exports the types that it changes.
//!
//! # Rules of the format
//!
//! Values are MessagePack with names ([`crate::record`]). A member must read the data of every
//! earlier release; [`super::format_migration`] converts it.
//!
//! 1. **The names of fields and variants are the format.** Keep them and their types, or keep the
//!    stored name with `#[serde(rename)]`. The names of types and files are not stored.
//! 2. **A new field needs `#[serde(default)]`**, because older data lacks it.
//! 3. **A new command, variant, field or rule of `apply` needs a format** that no release has yet
//!    ([`kctl_protocol::format`]). Members of different formats do not talk to each other.
//! 4. **Audit texts count as format.** Every member computes the audit log's hash chain itself, so
//!    a stored entry must replay with the `verb` and `detail` that it first had.
//! 5. **Collections are ordered** (`BTreeMap`, never `HashMap`), so that the same log gives the
//!    same state on every member.
//!
//! The rules also cover the types of `kctl_protocol` that these types contain. The end-to-end tests
//! `released::` open the data of each release, which is in `tests/released`.

pub mod access;
pub mod access_change;
pub mod audit;
pub mod changes;
pub mod churn;
pub mod command;
pub mod configs;
pub mod ephemeral;
pub mod history;
pub mod maintenance;
pub mod members;
pub mod migrations;
pub mod model;
pub mod operation;
pub mod pruning;
pub mod sealing;
mod snapshot;
pub mod target;
pub mod window;
