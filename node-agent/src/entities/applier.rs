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
//!
//! A node has one task for each operation. All share one scan, and are reported together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kctl_kong::entities::ingress;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{Entity, EntityReport, EntityTask, Failure, NodeSpec};
use kctl_reconcile::entity_task::{
    may_delete, missing_ids, record_attach_scan, record_scan, unrecorded_entities,
};
use kctl_reconcile::gateway::Entities;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::lease::{Lease, ensure_lease_lasts};
use super::saved::SavedEntities;

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause, while a removal only waits for its last scans.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// Limits the load on the Admin API: each task makes one request at a time.
const MAX_CONCURRENT_TASKS: usize = 4;

/// Works on the entity tasks of the accepted spec, until `shutdown`.
pub(crate) async fn run(
    gateway: Arc<dyn Entities>,
    store: Arc<dyn SavedEntities>,
    mut accepted: watch::Receiver<Option<NodeSpec>>,
    lease: Lease,
    reports: watch::Sender<Vec<EntityReport>>,
    shutdown: CancellationToken,
) {
    let mut applier = Applier {
        gateway,
        store,
        lease,
        workers: Vec::new(),
    };
    loop {
        let tasks: Vec<EntityTask> = accepted
            .borrow_and_update()
            .iter()
            .flat_map(NodeSpec::entity_tasks)
            .cloned()
            .collect();
        applier.assign_workers(&tasks);
        let round_start = Instant::now();
        applier.run_round(&tasks).await;
        let pause = applier.choose_pause(&tasks, round_start.elapsed());
        applier.publish(&reports);

        // Sleep until the spec changes or the pause ends. All arms are cancel-safe.
        tokio::select! {
            () = shutdown.cancelled() => return,
            changed = accepted.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause), if !tasks.is_empty() => {}
        }
    }
}

struct Applier {
    gateway: Arc<dyn Entities>,
    store: Arc<dyn SavedEntities>,
    lease: Lease,
    /// One for each task, in the order of the tasks.
    workers: Vec<EntityWorker>,
}

impl Applier {
    /// A task that goes on keeps its worker, and so its counts of scans.
    fn assign_workers(&mut self, tasks: &[EntityTask]) {
        let mut former_workers = std::mem::take(&mut self.workers);
        for task in tasks {
            let report = EntityReport::for_task(task);
            let position = former_workers
                .iter()
                .position(|worker| worker.report.is_for_same_task(&report));
            let worker = match position {
                Some(position) => former_workers.swap_remove(position),
                None => EntityWorker {
                    gateway: Arc::clone(&self.gateway),
                    store: Arc::clone(&self.store),
                    lease: self.lease.clone(),
                    report,
                    saved: None,
                    fetched: None,
                },
            };
            self.workers.push(worker);
        }
    }

    /// A failed round is retried, so its error is the reason why a task waits.
    async fn run_round(&mut self, tasks: &[EntityTask]) {
        if tasks.is_empty() {
            return;
        }
        let scans = match self.scan(tasks).await {
            Ok(scans) => scans,
            Err(failure) => {
                for worker in &mut self.workers {
                    worker.report.waiting = Some(failure.clone());
                }
                return;
            }
        };

        let mut rounds = Vec::new();
        for ((worker, task), entities_in_kong) in self.workers.iter_mut().zip(tasks).zip(scans) {
            rounds.push(worker.run_round(task, tasks, entities_in_kong));
        }
        while !rounds.is_empty() {
            let later_rounds = rounds.split_off(rounds.len().min(MAX_CONCURRENT_TASKS));
            join_all(rounds).await;
            rounds = later_rounds;
        }
    }

    async fn scan(&self, tasks: &[EntityTask]) -> Result<Vec<Vec<Entity>>, Failure> {
        ensure_lease_lasts(&self.lease)?;
        let plugins: Vec<_> = tasks.iter().map(|task| &task.plugin).collect();
        self.gateway.scan_each(&plugins).await
    }

    fn choose_pause(&self, tasks: &[EntityTask], round_time: Duration) -> Duration {
        let is_nearly_done = tasks
            .iter()
            .zip(&self.workers)
            .any(|(task, worker)| awaits_only_empty_scans(task, &worker.report));
        if is_nearly_done {
            // Hurry, but pause as long as the round took, to limit the load on the Admin API.
            round_time.clamp(MIN_SCAN_INTERVAL, SCAN_INTERVAL)
        } else {
            SCAN_INTERVAL
        }
    }

    fn publish(&self, reports: &watch::Sender<Vec<EntityReport>>) {
        let stays_idle = self.workers.is_empty() && reports.borrow().is_empty();
        if !stays_idle {
            let latest = self.workers.iter().map(|worker| worker.report.clone());
            reports.send_replace(latest.collect());
        }
    }
}

/// Works on one task under one grant.
struct EntityWorker {
    gateway: Arc<dyn Entities>,
    store: Arc<dyn SavedEntities>,
    lease: Lease,
    report: EntityReport,
    /// The entities that were saved last, with their digest, so that the next scan does not send
    /// them again.
    saved: Option<(Vec<Entity>, Digest)>,
    /// The entities to re-create, with the task that they were fetched for.
    fetched: Option<(EntityTask, BTreeMap<String, Entity>)>,
}

impl EntityWorker {
    /// Deletes or re-creates what is due after a scan, and updates the report.
    async fn run_round(
        &mut self,
        task: &EntityTask,
        all_tasks: &[EntityTask],
        entities_in_kong: Vec<Entity>,
    ) {
        let outcome = if task.attach.is_empty() {
            self.save_and_delete(task, all_tasks, entities_in_kong)
                .await
        } else {
            self.restore(task, entities_in_kong).await
        };
        self.report.waiting = outcome.err();
    }

    /// Does one round of an abort or undo.
    async fn restore(
        &mut self,
        task: &EntityTask,
        entities_in_kong: Vec<Entity>,
    ) -> Result<(), Failure> {
        let refused = self.attach(task, &entities_in_kong).await?;
        // A data plane is *late* while it lacks the current configuration.
        self.report.late = self.gateway.find_late_data_planes().await?;
        record_attach_scan(&mut self.report, task, entities_in_kong, refused);
        Ok(())
    }

    /// Does one round of a removal, with the entities that the scan has listed.
    async fn save_and_delete(
        &mut self,
        task: &EntityTask,
        all_tasks: &[EntityTask],
        entities_in_kong: Vec<Entity>,
    ) -> Result<(), Failure> {
        if !task.scan_only {
            self.check_orderings(task, all_tasks).await?;
        }

        // Check that the entities can be deleted. In Kong's hybrid mode, this also returns the data
        // planes that lack the current configuration.
        self.report.late = self
            .gateway
            .check_can_detach(&task.plugin, &entities_in_kong)
            .await?;

        // Delete nothing that the ingress controller would re-create. Still report the scan, so
        // that the leader learns of these entities even if the removal is at a later step.
        if !task.scan_only
            && let Some(advice) = ingress::Objects::of(&entities_in_kong).advice()
        {
            let nothing_saved = None;
            record_scan(&mut self.report, entities_in_kong, nothing_saved);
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
        record_scan(&mut self.report, entities_in_kong, saved);
        Ok(())
    }

    /// Kong may reject a whole configuration in which an `ordering` names a plugin that it lacks.
    async fn check_orderings(
        &self,
        task: &EntityTask,
        all_tasks: &[EntityTask],
    ) -> Result<(), Failure> {
        let mut dependents = self.gateway.find_orderings(&task.plugin).await?;
        // Plugins that are removed together must not wait for each other.
        for removal in all_tasks
            .iter()
            .filter(|other| other.attach.is_empty() && !other.scan_only)
        {
            dependents.retain(|dependent| dependent.plugin != removal.plugin.as_str());
        }
        if dependents.is_empty() {
            return Ok(());
        }
        let descriptions =
            Vec::from_iter(dependents.iter().map(|dependent| &dependent.description));
        let message = format!(
            "the `ordering` of {} still names {}: remove it there; kctl then continues",
            join_names(&descriptions),
            task.plugin
        );
        Err(Failure::new(Code::NAMED_IN_ORDERING, message))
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
    deletes && has_round_succeeded && is_all_recorded && !report.proves_deletion()
}
