//! The migrations of plugins that have run in a group's database.
//!
//! A migration's first part runs before Kong loads its release. Its teardown, which deletes what
//! former releases read, runs once all nodes have that release.
//!
//! [`crate::state::migrations`] has the rules that change this data.

use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::migration::Migration;
use serde::{Deserialize, Serialize};

/// A migration with the content that it had when it ran.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedMigration {
    pub migration: Migration,
    /// The version of the release that ran it.
    pub version: String,
    pub progress: MigrationProgress,
}

/// How much of a migration has run, from least to most.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MigrationProgress {
    /// Its rollout ended without showing whether it ran.
    Uncertain,
    /// The first part has run, but its release was taken back before the teardown.
    Pending,
    /// As `Pending`, and a release without this migration has been installed since.
    Abandoned,
    /// This operation installed it. The teardown follows once no node runs another release.
    Due(OperationId),
    Finished,
}

/// What an install or upgrade knows about the migrations of its plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationPlan {
    /// What had run before the operation.
    pub applied: Vec<AppliedMigration>,
    /// All migrations that the operation's release contains.
    pub of_release: Vec<Migration>,
    /// The names of the `Due` migrations that the release lacks, and whose teardown has not begun.
    /// Installing the release keeps that teardown from running.
    pub interrupted: Vec<String>,
    /// After a rollback: what the operation has left in the database.
    pub left: Vec<AppliedMigration>,
}
