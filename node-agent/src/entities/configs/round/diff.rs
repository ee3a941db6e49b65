//! Compares the plugin configurations that kctl manages with Kong's plugin entities, and plans the
//! writes. This module collects the inputs, and the pure [`writes::plan`] decides.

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
    /// The revision that the declarative file has after the writes, for the caller to record.
    /// `None` with a database, or if the record is to stay as it is.
    pub file_progress: Option<FileProgress>,
}

impl ConfigWorker {
    /// Compares `set`, the configurations of the task's revision, with Kong's entities.
    ///
    /// Leaves out the plugins in `task.except`, which are being removed or are not installed. Plans
    /// no write for the ids in `recent_refusals`, which Kong has just rejected.
    pub(super) async fn compare(
        &self,
        task: &ConfigTask,
        set: &ConfigSet,
        spec: &NodeSpec,
        recent_refusals: BTreeMap<String, Failure>,
    ) -> Result<RoundDiff, Failure> {
        // Read only the schemas and objects that the configurations need.
        let entries = set.list_named();
        let entries = entries.filter(|entry| !task.except.contains(&entry.name));
        let required_data = RequiredData::from_iter(entries);
        let mut kong = self.gateway.configuration(&required_data).await?;
        kong.mark_secret(&spec.secrets);
        kong.rows.retain(|row| !task.except.contains(&row.plugin));

        // Without a database, the agent keeps a record of the revision in its declarative file.
        let recorded = kong.declarative.then(|| self.gateway.file_progress());
        // The duty says which differences this node may write, and which it only reports.
        let mut duty = choose_duty(task, set, recorded.as_ref(), self.is_passive);
        duty.recently_refused = recent_refusals;
        // At the end of an upgrade, a value that the former schema had no field for is no drift.
        for (plugin, former_release) in &spec.finishing {
            let former = self.gateway.schema_of(former_release);
            duty.former_schemas
                .extend(former.map(|schema| (plugin.clone(), schema)));
        }

        let reached = FileProgress {
            revision: task.revision,
            withdrawn: task.except.clone(),
        };
        let must_record = recorded.is_some_and(|recorded| {
            // The agent of a command that only reads does not write the revisions that the file has
            // missed, so it must not record them.
            let stays_behind = self.is_passive && recorded.is_behind(task, set);
            recorded != reached && !stays_behind
        });
        Ok(RoundDiff {
            writes: writes::plan(set, &kong, &duty),
            file_progress: must_record.then_some(reached),
            kong,
        })
    }
}
