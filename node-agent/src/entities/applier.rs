//! Deletes a plugin's entities in Kong for its removal, or re-creates them for an undo.
//!
//! The leader gives this task to one node of a group, which may write only while its lease lasts.
//! Each round lists all entities of the plugin, writes what the task permits, and reports this
//! scan. The rounds go on after the last write, because the leader waits for scans that find
//! nothing to do.
//!
//! Deleting an entity takes three steps, so that every deleted entity can be restored:
//!
//! 1. A round finds the entity, and saves a copy in the control plane.
//! 2. The leader records its id in the Raft log, which adds the id to `task.delete`.
//! 3. A later round deletes it.
//!
//! A task with `scan_only` only reports the entities, and one with ids in `attach` re-creates them.
//! A node has one task for each operation. All share one scan, and are reported together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kctl_kong::entities::ingress;
use kctl_kong_config::sending::{EntityWrite, Translations};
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
use super::writer::{self, Written};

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
    let applier = Applier {
        gateway,
        store,
        lease,
    };
    let mut jobs = Vec::new();
    loop {
        jobs = update_jobs(jobs, accepted.borrow_and_update().as_ref());
        let round_start = Instant::now();
        applier.run_round(&mut jobs).await;
        let pause = if jobs.iter().any(Job::awaits_only_empty_scans) {
            // Hurry, but pause as long as the round took, to limit the load on the Admin API.
            round_start
                .elapsed()
                .clamp(MIN_SCAN_INTERVAL, SCAN_INTERVAL)
        } else {
            SCAN_INTERVAL
        };
        // After the last job has ended, send one empty list to clear the reports.
        if !jobs.is_empty() || !reports.borrow().is_empty() {
            reports.send_replace(jobs.iter().map(|job| job.report.clone()).collect());
        }

        // Sleep until the spec changes or the pause ends. All arms are cancel-safe.
        tokio::select! {
            () = shutdown.cancelled() => return,
            changed = accepted.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause), if !jobs.is_empty() => {}
        }
    }
}

/// A task, with what its rounds have found so far.
struct Job {
    task: EntityTask,
    report: EntityReport,
    last_saved: Option<SavedCopy>,
    /// The entities to re-create by their ids, with the task that they were fetched for.
    fetched: Option<(EntityTask, BTreeMap<String, Entity>)>,
    /// By id: the re-created entities in which Kong has changed a value.
    damaged: BTreeMap<String, Failure>,
}

/// Entities that the control plane has a copy of, so that the next round need not send them again.
struct SavedCopy {
    entities: Vec<Entity>,
    digest: Digest,
}

impl Job {
    /// Whether a removal has deleted all entities, and only lacks the two empty scans in a row that
    /// prove it to the leader.
    fn awaits_only_empty_scans(&self) -> bool {
        let has_round_succeeded = self.report.waiting.is_none();
        // `saved` is the copy of the entities that the leader has yet to record, if there are any.
        let is_all_recorded = self.report.saved.is_none();
        deletes(&self.task)
            && has_round_succeeded
            && is_all_recorded
            && !self.report.proves_deletion()
    }
}

fn deletes(task: &EntityTask) -> bool {
    !task.scan_only && task.attach.is_empty()
}

/// One job for each task of `spec`. A task that goes on keeps its job, and so its counts of scans.
fn update_jobs(mut former_jobs: Vec<Job>, spec: Option<&NodeSpec>) -> Vec<Job> {
    let mut jobs = Vec::new();
    for task in spec.into_iter().flat_map(NodeSpec::entity_tasks).cloned() {
        let report = EntityReport::for_task(&task);
        let position = former_jobs
            .iter()
            .position(|job| job.report.is_for_same_task(&report));
        jobs.push(match position {
            Some(position) => Job {
                task,
                ..former_jobs.swap_remove(position)
            },
            None => Job {
                task,
                report,
                last_saved: None,
                fetched: None,
                damaged: BTreeMap::new(),
            },
        });
    }
    jobs
}

struct Applier {
    gateway: Arc<dyn Entities>,
    store: Arc<dyn SavedEntities>,
    lease: Lease,
}

impl Applier {
    /// A failed round is retried, so its error is the reason why a task waits.
    async fn run_round(&self, jobs: &mut [Job]) {
        if jobs.is_empty() {
            return;
        }
        let scans = match self.scan(jobs).await {
            Ok(scans) => scans,
            Err(failure) => {
                for job in jobs {
                    job.report.waiting = Some(failure.clone());
                }
                return;
            }
        };

        let removals = jobs.iter().filter(|job| deletes(&job.task));
        let removed = &Vec::from_iter(removals.map(|job| job.task.plugin.to_string()));
        let mut rounds = Vec::new();
        for (job, entities) in jobs.iter_mut().zip(scans) {
            rounds.push(async move {
                // A task with `scan_only` takes the first branch, and only reports.
                let outcome = if job.task.attach.is_empty() {
                    self.save_and_delete(job, entities, removed).await
                } else {
                    self.restore(job, entities).await
                };
                job.report.waiting = outcome.err();
            });
        }
        // Run the jobs in batches.
        while !rounds.is_empty() {
            let later_rounds = rounds.split_off(rounds.len().min(MAX_CONCURRENT_TASKS));
            join_all(rounds).await;
            rounds = later_rounds;
        }
    }

    /// Lists the entities of each job's plugin, in the order of `jobs`.
    async fn scan(&self, jobs: &[Job]) -> Result<Vec<Vec<Entity>>, Failure> {
        ensure_lease_lasts(&self.lease)?;
        let plugins: Vec<_> = jobs.iter().map(|job| &job.task.plugin).collect();
        self.gateway.scan_each(&plugins).await
    }

    /// Does one round of a removal, with the `entities` that Kong has now. `removed` has all
    /// plugins that are being removed.
    async fn save_and_delete(
        &self,
        job: &mut Job,
        entities: Vec<Entity>,
        removed: &[String],
    ) -> Result<(), Failure> {
        let task = &job.task;
        let plugin = &task.plugin;
        if deletes(task) {
            self.check_orderings(task, removed).await?;
        }

        // Check that the entities can be deleted. In Kong's hybrid mode, this also returns the data
        // planes that lack the current configuration.
        job.report.late = self.gateway.check_can_detach(plugin, &entities).await?;

        // Delete nothing that the ingress controller would re-create. Still report the scan, so
        // that the leader learns of these entities even if the removal is at a later step.
        if deletes(task)
            && let Some(advice) = ingress::KubernetesObjects::of(&entities).advice()
        {
            let nothing_saved = None;
            record_scan(&mut job.report, entities, nothing_saved);
            let message = format!("the ingress controller configures {plugin}: {advice}");
            return Err(Failure::new(Code::DECLARED_IN_FILE, message));
        }

        let saved = self.save_unrecorded(job, &entities).await?;
        let task = &job.task;
        for entity in entities.iter().filter(|entity| may_delete(task, entity)) {
            ensure_lease_lasts(&self.lease)?;
            self.gateway.delete_entity(&entity.id).await?;
            tracing::info!(plugin = %task.plugin, id = %entity.id, "plugin configuration deleted");
        }
        record_scan(&mut job.report, entities, saved);
        Ok(())
    }

    /// Saves the entities whose ids the leader has not recorded yet, so that a later round may
    /// delete them. Returns the digest of the copy, or `None` if there is nothing to save.
    async fn save_unrecorded(
        &self,
        job: &mut Job,
        entities: &[Entity],
    ) -> Result<Option<Digest>, Failure> {
        let entities = Vec::from_iter(unrecorded_entities(&job.task, entities).cloned());
        if entities.is_empty() {
            return Ok(None);
        }
        if let Some(saved) = &job.last_saved
            && saved.entities == entities
        {
            return Ok(Some(saved.digest));
        }
        let digest = self.store.save(&job.task, &entities).await?;
        job.last_saved = Some(SavedCopy { entities, digest });
        Ok(Some(digest))
    }

    /// Fails while the `ordering` of another plugin's entity names this plugin. Kong may reject a
    /// whole configuration in which an `ordering` names a plugin that it lacks.
    async fn check_orderings(&self, task: &EntityTask, removed: &[String]) -> Result<(), Failure> {
        let mut dependents = self.gateway.find_orderings(&task.plugin).await?;
        // Plugins that are removed together must not wait for each other.
        dependents.retain(|dependent| !removed.contains(&dependent.plugin));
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

    /// Does one round of an abort or undo, with the `entities` that Kong has now.
    async fn restore(&self, job: &mut Job, entities: Vec<Entity>) -> Result<(), Failure> {
        let mut refused = self.create_missing(job, &entities).await?;
        refused.extend(job.damaged.clone());
        job.report.late = self.gateway.find_late_data_planes().await?;
        record_attach_scan(&mut job.report, &job.task, entities, refused);
        Ok(())
    }

    /// Re-creates those entities of `task.attach` that are not among Kong's `entities`. Returns
    /// those that cannot be re-created, by id.
    async fn create_missing(
        &self,
        job: &mut Job,
        entities: &[Entity],
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        let task = &job.task;
        let mut refused = BTreeMap::new();
        let missing = missing_ids(task, entities);
        if missing.is_empty() {
            return Ok(refused);
        }
        let copies = match job.fetched.take() {
            Some((fetched_for, copies)) if fetched_for == *task => copies,
            _ => {
                let copies = self.store.fetch(task).await?.into_iter();
                copies.map(|copy| (copy.id.clone(), copy)).collect()
            }
        };
        let (_, copies) = job.fetched.insert((task.clone(), copies));

        // Record what the data planes run before the first write, to tell later which ones are
        // behind.
        self.gateway.record_data_planes().await?;
        for id in missing {
            ensure_lease_lasts(&self.lease)?;
            let Some(entity) = copies.get(&id) else {
                let message = "the control plane has no copy of this plugin configuration";
                refused.insert(id, Failure::new(Code::ENTITY_NOT_SAVED, message));
                continue;
            };
            let mut wanted = serde_json::from_str(&entity.body).unwrap_or_default();
            let translations = Translations::detach(&mut wanted);
            let write = EntityWrite {
                restored: wanted.clone().into(),
                wanted,
                live: None,
                schema: None,
                translations: translations.as_ref(),
            };
            match writer::write(&*self.gateway, &write, &entity.workspace).await {
                Ok(Written::Damaged(why)) => drop(job.damaged.insert(id, why)),
                Ok(Written::Stored(_)) => {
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
