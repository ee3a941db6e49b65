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
pub(crate) async fn run(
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
        let pause = match &task {
            Some(task) => worker.run_and_report_round(task, &report).await,
            None => {
                worker.saved = None;
                worker.fetched = None;
                report.send_if_modified(|report| report.take().is_some());
                SCAN_INTERVAL
            }
        };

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
    /// Runs a round and publishes its report. Returns the pause before the next round.
    async fn run_and_report_round(
        &mut self,
        task: &EntityTask,
        reports: &watch::Sender<Option<EntityReport>>,
    ) -> Duration {
        let mut report = continue_or_begin_report(reports.borrow().clone(), task);
        let round_start = Instant::now();
        let outcome = self.run_round(task, &mut report).await;
        // A failed round is retried, so its error is the reason why the task waits.
        report.waiting = outcome.err();
        let pause = if awaits_only_empty_scans(task, &report) {
            // Hurry, but pause as long as the round took, to limit the load on the Admin API.
            round_start
                .elapsed()
                .clamp(MIN_SCAN_INTERVAL, SCAN_INTERVAL)
        } else {
            SCAN_INTERVAL
        };
        reports.send_replace(Some(report));
        pause
    }

    /// Scans once, deletes or re-creates what is due, and updates the report.
    async fn run_round(
        &mut self,
        task: &EntityTask,
        report: &mut EntityReport,
    ) -> Result<(), Failure> {
        ensure_lease_lasts(&self.lease)?;
        let entities_in_kong = self.gateway.scan(&task.plugin).await?;

        let is_undo = !task.attach.is_empty();
        if !is_undo {
            return self.save_and_delete(task, entities_in_kong, report).await;
        }

        let refused = self.attach(task, &entities_in_kong).await?;
        // A data plane is *late* while it lacks the current configuration.
        report.late = self.gateway.find_late_data_planes().await?;
        record_attach_scan(report, task, entities_in_kong, refused);
        Ok(())
    }

    /// Does one round of a removal, with the entities that the scan has listed.
    async fn save_and_delete(
        &mut self,
        task: &EntityTask,
        entities_in_kong: Vec<Entity>,
        report: &mut EntityReport,
    ) -> Result<(), Failure> {
        // Check that the entities can be deleted. In Kong's hybrid mode, this also returns the data
        // planes that lack the current configuration.
        report.late = self
            .gateway
            .check_can_detach(&task.plugin, &entities_in_kong)
            .await?;

        // Delete nothing that the ingress controller would re-create. Still report the scan, so
        // that the leader learns of these entities even if the removal is at a later step.
        if !task.scan_only
            && let Some(advice) = ingress::Objects::of(&entities_in_kong).advice()
        {
            let nothing_saved = None;
            record_scan(report, entities_in_kong, nothing_saved);
            let message = format!(
                "the ingress controller configures {}: {advice}",
                task.plugin
            );
            return Err(Failure::new(Code::DECLARED_IN_FILE, message));
        }

        // Save the entities that the task does not name yet. A later round may delete them.
        let unrecorded: Vec<_> = unrecorded_entities(task, &entities_in_kong)
            .cloned()
            .collect();
        let saved = if unrecorded.is_empty() {
            None
        } else {
            Some(self.save(task, unrecorded).await?)
        };
        for entity in entities_in_kong
            .iter()
            .filter(|entity| may_delete(task, entity))
        {
            ensure_lease_lasts(&self.lease)?;
            self.gateway.delete_entity(&entity.id).await?;
            tracing::info!(plugin = %task.plugin, id = %entity.id, "plugin configuration deleted");
        }
        record_scan(report, entities_in_kong, saved);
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
        entities_in_kong: &[Entity],
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        let mut refused = BTreeMap::new();
        let missing = missing_ids(task, entities_in_kong);
        if missing.is_empty() {
            return Ok(refused);
        }

        self.fetch_copies_unless_cached(task).await?;

        // Record what the data planes run before the first write, to tell later which ones are
        // behind.
        self.gateway.record_data_planes().await?;
        for id in missing {
            ensure_lease_lasts(&self.lease)?;
            let Some(entity) = self.find_copy(&id) else {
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

    /// Fetches the copies that the control plane has saved of the entities to re-create.
    async fn fetch_copies_unless_cached(&mut self, task: &EntityTask) -> Result<(), Failure> {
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
        Ok(())
    }

    fn find_copy(&self, id: &str) -> Option<&Entity> {
        let (_task, copies_by_id) = self.fetched.as_ref()?;
        copies_by_id.get(id)
    }
}

/// Whether only one or two more empty scans are needed to prove that nothing is left.
fn awaits_only_empty_scans(task: &EntityTask, report: &EntityReport) -> bool {
    let deletes = !task.scan_only && task.attach.is_empty();
    let has_round_succeeded = report.waiting.is_none();
    // `saved` is the copy of the entities that the leader has yet to record, if there are any.
    let is_all_recorded = report.saved.is_none();
    deletes
        && has_round_succeeded
        && is_all_recorded
        && report.empty_in_a_row < REQUIRED_EMPTY_SCANS
}
