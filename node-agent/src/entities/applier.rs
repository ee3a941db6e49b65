//! Deletes Kong's plugin entities for a removal, or re-creates (*attaches*) them for an undo.
//!
//! The leader gives this task to one node of a group, the *applier*. The node may write only while
//! it has a *lease*, which each acknowledged heartbeat renews. Each round lists (*scans*) all
//! entities of the plugin, writes what the task permits, and reports the scan. The rounds go on
//! after the last write, because the leader waits for scans that find nothing to do.
//!
//! Deleting an entity takes three steps, so that every deleted entity can be restored:
//!
//! 1. A round finds the entity, and saves a copy in the control plane.
//! 2. The leader *records* its id in the Raft log, which adds the id to `task.delete`.
//! 3. A later round deletes it.
//!
//! An *entity* is one configuration of the plugin. A task with `scan_only` only reports them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kctl_agent_core::entity_task::{
    may_delete, missing_ids, record_attach_scan, record_scan, unrecorded_entities,
};
use kctl_agent_core::gateway::Entities;
use kctl_kong::entities::ingress;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::spec::{Entity, EntityReport, EntityTask, Failure, NodeSpec};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::lease::{Lease, ensure_lease_lasts};
use super::saved::SavedEntities;

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause, while a removal only waits for its last scans.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// The leader takes the entities as gone after this many empty scans in a row.
const REQUIRED_EMPTY_SCANS: u64 = 2;

/// Works on the entity task of the accepted spec, until `shutdown`.
pub async fn run(
    gateway: Arc<dyn Entities>,
    store: Arc<dyn SavedEntities>,
    mut accepted: watch::Receiver<Option<NodeSpec>>,
    lease: Lease,
    report: watch::Sender<Option<EntityReport>>,
    shutdown: CancellationToken,
) {
    let mut worker = EntityWorker {
        gateway,
        store,
        lease,
        saved: None,
        fetched: None,
    };
    loop {
        let task = accepted
            .borrow_and_update()
            .as_ref()
            .and_then(|spec| spec.task.clone());
        let mut pause = SCAN_INTERVAL;
        match &task {
            None => {
                worker.saved = None;
                worker.fetched = None;
                report.send_if_modified(|report| report.take().is_some());
            }
            Some(task) => {
                let mut next_report = continue_or_begin_report(report.borrow().clone(), task);
                let round_start = Instant::now();
                let outcome = worker.run_round(task, &mut next_report).await;
                // A failed round is retried, so its error is the reason why the task waits.
                next_report.waiting = outcome.err();
                if is_nearly_over(task, &next_report) {
                    // Pause as long as the round took, to limit the load on the Admin API.
                    pause = round_start
                        .elapsed()
                        .clamp(MIN_SCAN_INTERVAL, SCAN_INTERVAL);
                }
                report.send_replace(Some(next_report));
            }
        }

        // Sleep until the spec changes or the pause ends. All arms are cancel-safe.
        tokio::select! {
            () = shutdown.cancelled() => return,
            changed = accepted.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause), if task.is_some() => {}
        }
    }
}

/// Keeps the last report with its counts of scans if it is about `task`, else begins an empty one.
fn continue_or_begin_report(last_report: Option<EntityReport>, task: &EntityTask) -> EntityReport {
    let empty_report = EntityReport::for_task(task);
    last_report
        .filter(|report| report.is_for_same_task(&empty_report))
        .unwrap_or(empty_report)
}

struct EntityWorker {
    gateway: Arc<dyn Entities>,
    store: Arc<dyn SavedEntities>,
    lease: Lease,
    /// The entities that were saved last, with their digest, so that the next scan does not send
    /// them again.
    saved: Option<(Vec<Entity>, Digest)>,
    /// The entities to re-create, with the task that they were fetched for.
    fetched: Option<(EntityTask, BTreeMap<String, Entity>)>,
}

impl EntityWorker {
    /// Scans once, deletes or re-creates what is due, and updates the report.
    async fn run_round(
        &mut self,
        task: &EntityTask,
        report: &mut EntityReport,
    ) -> Result<(), Failure> {
        ensure_lease_lasts(&self.lease)?;
        let found = self.gateway.scan(&task.plugin).await?;

        let is_undo = !task.attach.is_empty();
        if !is_undo {
            return self.save_and_delete(task, found, report).await;
        }

        let refused = self.attach(task, &found).await?;
        report.late = self.gateway.find_late_data_planes().await?;
        record_attach_scan(report, task, found, refused);
        Ok(())
    }

    /// Does one round of a removal, with the entities that the scan has `found`.
    async fn save_and_delete(
        &mut self,
        task: &EntityTask,
        found: Vec<Entity>,
        report: &mut EntityReport,
    ) -> Result<(), Failure> {
        // Check that the entities can be deleted. In Kong's hybrid mode, this also returns the data
        // planes that lack the current configuration.
        report.late = self.gateway.check_can_detach(&task.plugin, &found).await?;

        // Delete nothing that the ingress controller would re-create. Still report the scan, so
        // that a removal that has got further learns of these entities and starts over.
        if !task.scan_only
            && let Some(advice) = ingress::Objects::of(&found).advice()
        {
            let nothing_saved = None;
            record_scan(report, found, nothing_saved);
            let message = format!(
                "the ingress controller configures {}: {advice}",
                task.plugin
            );
            return Err(Failure::new(Code::DECLARED_IN_FILE, message));
        }

        // Save the entities that the task does not name yet. A later round may delete them.
        let unrecorded: Vec<_> = unrecorded_entities(task, &found).cloned().collect();
        let saved = if unrecorded.is_empty() {
            None
        } else {
            Some(self.save(task, unrecorded).await?)
        };
        for entity in found.iter().filter(|entity| may_delete(task, entity)) {
            ensure_lease_lasts(&self.lease)?;
            self.gateway.delete_entity(&entity.id).await?;
            tracing::info!(plugin = %task.plugin, id = %entity.id, "plugin configuration deleted");
        }
        record_scan(report, found, saved);
        Ok(())
    }

    /// Sends the entities to the control plane. Returns the digest under which it stores them.
    async fn save(
        &mut self,
        task: &EntityTask,
        unrecorded: Vec<Entity>,
    ) -> Result<Digest, Failure> {
        if let Some((entities, digest)) = &self.saved
            && *entities == unrecorded
        {
            return Ok(*digest);
        }
        let digest = self.store.save(task, &unrecorded).await?;
        self.saved = Some((unrecorded, digest));
        Ok(digest)
    }

    /// Re-creates missing entities. Returns the entities that Kong rejects.
    async fn attach(
        &mut self,
        task: &EntityTask,
        found: &[Entity],
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        let mut refused = BTreeMap::new();
        let missing = missing_ids(task, found);
        if missing.is_empty() {
            return Ok(refused);
        }

        let is_fetched = self
            .fetched
            .as_ref()
            .is_some_and(|(fetched_task, _)| fetched_task == task);
        if !is_fetched {
            let fetched = self.store.fetch(task).await?;
            let by_id = fetched
                .into_iter()
                .map(|entity| (entity.id.clone(), entity))
                .collect();
            self.fetched = Some((task.clone(), by_id));
        }
        let bodies = self.fetched.as_ref().map(|(_, bodies)| bodies);

        // Record what the data planes run before the first write, to tell later which ones are
        // behind.
        self.gateway.record_data_planes().await?;
        for id in missing {
            ensure_lease_lasts(&self.lease)?;
            let Some(entity) = bodies.and_then(|bodies| bodies.get(&id)) else {
                let why = Failure::new(
                    Code::ENTITY_NOT_SAVED,
                    "the control plane has no copy of this plugin configuration",
                );
                refused.insert(id, why);
                continue;
            };
            match self.gateway.put_entity(entity).await {
                Ok(()) => {
                    tracing::info!(plugin = %task.plugin, %id, "plugin configuration re-created")
                }
                Err(why) if why.code == Code::ENTITY_REFUSED => {
                    refused.insert(id, why);
                }
                Err(transient) => return Err(transient),
            }
        }
        Ok(refused)
    }
}

/// Whether only one or two more empty scans are needed to prove that nothing is left.
fn is_nearly_over(task: &EntityTask, report: &EntityReport) -> bool {
    let deletes = !task.scan_only && task.attach.is_empty();
    let has_round_succeeded = report.waiting.is_none();
    // A round saves entities only while the leader has not recorded them.
    let is_all_recorded = report.saved.is_none();
    deletes
        && has_round_succeeded
        && is_all_recorded
        && report.empty_in_a_row < REQUIRED_EMPTY_SCANS
}
