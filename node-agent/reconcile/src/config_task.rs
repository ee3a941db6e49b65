//! Decides which plugin configurations a node may write to Kong for a [`ConfigTask`].
//!
//! The task names a revision, one numbered version of the configurations that kctl manages. With
//! `task.write`, the node writes what that revision has changed. It overwrites other differences
//! (drift) only with `task.heal`.

pub mod unattended;

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::exchange::ConfigSet;
use kctl_kong_config::writes::{DriftRepairs, Duty, Tense, Writes, describe};
use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigTask;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::spec::{Failure, Grant};
use serde::{Deserialize, Serialize};

/// Each write makes every node rebuild its plugins, so a change must not repeat it for ever.
const MAX_WRITES: u32 = 3;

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

/// What kctl has written to the declarative file of a node without a database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileProgress {
    /// The last revision that the file has got.
    pub revision: u32,
    /// The plugins whose configurations the agent has taken out of the file for their removal.
    pub withdrawn: BTreeSet<String>,
}

/// Decides what the node may write now. `set` has the configurations of the task's revision. `file`
/// is `None` with a database. A passive agent runs for a command with `--local` that only reads: it
/// finishes what earlier commands began, and repairs nothing.
pub fn choose_duty(
    task: &ConfigTask,
    set: &ConfigSet,
    file: Option<&FileProgress>,
    is_passive: bool,
) -> Duty {
    let repairs = match file {
        _ if is_passive => DriftRepairs::None,
        // A file that has missed revisions gets all configurations, even without `task.heal`.
        Some(file) if file.is_behind(task, set) => DriftRepairs::CatchUp,
        // Other tools' edits stay. Restore only what kctl has created and the file has lost.
        _ if task.heal && task.keeps_edits => DriftRepairs::OwnConfigs,
        _ if task.heal => DriftRepairs::All,
        _ => DriftRepairs::None,
    };
    Duty {
        writes_revision: task.write,
        repairs,
        // `except` has the plugins that are being removed or are not installed. Withdrawn ones that
        // are no longer among them get their configurations back.
        suspended: task.except.clone(),
        returning: file
            .map(|file| &file.withdrawn - &task.except)
            .unwrap_or_default(),
        refused: task.refused.clone(),
        ..Duty::default()
    }
}

impl FileProgress {
    /// Whether the node is new, or was away while the others got a revision.
    pub fn is_behind(&self, task: &ConfigTask, set: &ConfigSet) -> bool {
        // While a revision is being written, the file needs only the one that was written before.
        let expected = if task.write {
            set.written_revision
        } else {
            task.revision
        };
        self.revision < expected
    }
}

/// Counts for each configuration the rounds in a row that have written it under one grant.
#[derive(Debug, Default)]
pub struct WriteCounts {
    grant: Grant,
    by_id: BTreeMap<String, u32>,
}

impl WriteCounts {
    /// Counts a write at which Kong has failed. Returns whether it was the last try.
    pub fn count_failure(&mut self, grant: Grant, id: &str) -> bool {
        let count = self.select(grant).entry(id.to_owned()).or_default();
        *count += 1;
        *count >= MAX_WRITES
    }

    fn select(&mut self, grant: Grant) -> &mut BTreeMap<String, u32> {
        if std::mem::replace(&mut self.grant, grant) != grant {
            self.by_id.clear();
        }
        &mut self.by_id
    }

    /// Counts the `writes` of a round, and refuses the configurations that Kong does not keep.
    pub fn refuse_endless(&mut self, grant: Grant, writes: &mut Writes) {
        let former = std::mem::take(self.select(grant));
        for change in &writes.due {
            let count = former.get(&change.id).map_or(1, |count| count + 1);
            self.by_id.insert(change.id.clone(), count);
            if count >= MAX_WRITES {
                let difference = describe(change, Tense::Present);
                let message = format!("{difference}, although kctl has written it {count} times");
                let failure = Failure::new(Code::CONFIG_REJECTED, message);
                writes.refused.entry(change.id.clone()).or_insert(failure);
            }
        }
    }
}

/// Whether the agent must first ask the leader if it still has the task. It must before it writes,
/// because the leader can give the task to another node while this agent's lease is still valid.
pub fn must_confirm_task(writes: bool) -> bool {
    writes && !Mutant::ConfigTaskUnconfirmed.is_planted()
}
