//! Takes a harmful revision back while the agent has no leader. The pure [`OwnWrites`] decides.
//!
//! [`OwnWrites`]: kctl_reconcile::config_task::unattended::OwnWrites

use std::collections::BTreeMap;

use kctl_kong_config::exchange::Question;
use kctl_kong_config::order::order;
use kctl_protocol::configs::{ConfigTask, TakenBackRevision};
use kctl_protocol::spec::{Failure, NodeSpec};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::config_task::unattended::build_undo_task;

use super::ConfigWorker;
use super::writing::Authority;
use crate::entities::lease::has_leader;
use crate::traffic::Monitor;

impl ConfigWorker {
    pub fn list_taken_back(&mut self, spec: &NodeSpec) -> Vec<TakenBackRevision> {
        let has_leader = has_leader(&self.lease);
        self.own_writes
            .update(spec, has_leader, Timestamp::steady())
    }

    /// After a failure, the next call tries again.
    pub async fn take_back_unattended(
        &mut self,
        task: &ConfigTask,
        spec: &NodeSpec,
        monitor: &Monitor,
    ) {
        if has_leader(&self.lease) || task.held {
            return;
        }
        let count_errors = |key: &str, written_at| monitor.count_total_failure(key, written_at);
        let Some(due) = self
            .own_writes
            .find_due(spec, Timestamp::steady(), count_errors)
        else {
            return;
        };
        let revision = due.revision.revision;
        match self.write_undo(task, spec, due.question).await {
            Ok(()) => {
                tracing::warn!(
                    revision,
                    "no leader answers, so the agent took harmful values back"
                );
                self.own_writes
                    .note_undo(task, due.revision, Timestamp::steady());
            }
            Err(failure) => {
                tracing::warn!(revision, %failure, "cannot take harmful values back yet")
            }
        }
    }

    async fn write_undo(
        &mut self,
        task: &ConfigTask,
        spec: &NodeSpec,
        question: Question,
    ) -> Result<(), Failure> {
        let kong = self.gateway.configuration(&question.needs()).await?;
        let set = question.answer(&kong).set;
        let task = build_undo_task(task);
        let mut diff = self.compare(&task, &set, spec, BTreeMap::new()).await?;
        let writes = order(&diff.writes.due);
        // Kong's answers to these writes do not belong into the leader's set.
        let results = std::mem::take(&mut self.results);
        let outcome = self
            .write_changes(&task, &set, &writes, &mut diff, Authority::OwnUndo)
            .await;
        self.results = results;
        outcome.map(drop)
    }
}
