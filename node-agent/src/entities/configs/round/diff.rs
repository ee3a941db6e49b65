//! Reads Kong for a round, and has the planner decide what to write.

use std::collections::BTreeMap;

use kctl_kong_config::exchange::{ConfigSet, KongSnapshot, RequiredData};
use kctl_kong_config::writes::{self, Writes};
use kctl_protocol::configs::ConfigTask;
use kctl_protocol::spec::{Failure, NodeSpec};
use kctl_reconcile::config_task::{FileProgress, choose_duty};

use super::ConfigWorker;

/// The result of a comparison.
pub(super) struct RoundDiff {
    pub writes: Writes,
    /// The Kong that the writes were planned for.
    pub kong: KongSnapshot,
    /// What the declarative file has once the writes are made, if the agent has yet to record that.
    pub file_progress: Option<FileProgress>,
}

impl ConfigWorker {
    /// Compares the set with Kong's entities, except for the plugins in `task.except`.
    pub(super) async fn compare(
        &self,
        task: &ConfigTask,
        set: &ConfigSet,
        spec: &NodeSpec,
        recent_refusals: BTreeMap<String, Failure>,
    ) -> Result<RoundDiff, Failure> {
        let entries = set.list_named();
        let entries = entries.filter(|entry| !task.except.contains(&entry.name));
        let required_data = RequiredData::from_iter(entries);
        let mut kong = self.gateway.configuration(&required_data).await?;
        kong.mark_secret(&spec.secrets);
        kong.rows.retain(|row| !task.except.contains(&row.plugin));

        let file = kong.declarative.then(|| self.gateway.file_progress());
        let mut duty = choose_duty(task, set, file.as_ref(), self.is_passive);
        duty.recently_refused = recent_refusals;
        for (plugin, release) in &spec.finishing {
            let former = self.gateway.schema_of(release);
            duty.former_schemas
                .extend(former.map(|schema| (plugin.clone(), schema)));
        }

        let reached = FileProgress {
            revision: task.revision,
            withdrawn: task.except.clone(),
        };
        let must_record = file.is_some_and(|file| {
            let stays_behind = self.is_passive && file.is_behind(task, set);
            file != reached && !stays_behind
        });
        Ok(RoundDiff {
            writes: writes::plan(set, &kong, &duty),
            file_progress: must_record.then_some(reached),
            kong,
        })
    }
}
