//! Decides which configurations a node may write for a [`ConfigTask`].
//!
//! The task names a *revision*: one version of the plugin configurations that kctl manages. The
//! node writes what that revision changed. It overwrites other differences only if the task says to
//! *heal* them.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::configs::ConfigTask;
use kctl_shared::mutant::Mutant;
use kctl_shared::spec::Failure;

/// A task whose revision this agent found in Kong, except for the configurations that Kong
/// rejected.
#[derive(Clone, Debug)]
pub struct FinishedTask {
    pub task: ConfigTask,
    pub refused: BTreeMap<String, Failure>,
}

/// Returns what is left to do of `task`.
///
/// Once Kong has the revision, the agent stops writing it, without waiting for the leader to mark
/// it as applied. It keeps reporting what Kong rejected, because the leader may decide on any later
/// report.
pub fn remaining_task(task: &ConfigTask, finished: Option<&FinishedTask>) -> ConfigTask {
    let mut remaining = task.clone();
    if let Some(finished) = finished
        && finished.task == *task
        && task.write
    {
        remaining.write = false;
        remaining.refused.clone_from(&finished.refused);
    }
    remaining
}

/// Whether the agent may overwrite Kong's entity `id`. `changed` has the ids that the revision
/// changes.
pub fn may_write(task: &ConfigTask, changed: &BTreeSet<String>, id: &str) -> bool {
    // A mutant is a bug that tests switch on, to show that they would catch it.
    let is_part_of_revision = changed.contains(id) || Mutant::DriftOverwritten.is_planted();
    task.heal || (task.write && is_part_of_revision)
}

/// Whether the agent must first ask the leader if it still has the task. The leader may have given
/// the task to another node although the lease lasts.
pub fn must_confirm_task(writes: bool) -> bool {
    writes && !Mutant::ConfigTaskUnconfirmed.is_planted()
}
