//! A simulated agent's work as the *applier*, the one node that may change a plugin's
//! configurations in Kong (*entities*). It deletes them for a removal, and re-creates (*attaches*)
//! them after an abort.
//!
//! A *scan* lists the plugin's entities, changes them, and then reports. Each request to Kong is a
//! step of its own, so that the applier's lease can end between any two.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{Entity, EntityReport, EntityTask, Failure, NodeSpec};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::entity_task::{
    may_delete, missing_ids, record_attach_scan, record_scan, unrecorded_entities,
};

use super::agent::{AgentEvent, Environment, Process};
use super::machine::Machine;

/// The agent begins no request if the lease ends sooner than this, because the request could
/// outlast it.
pub const LEASE_MARGIN_MS: u64 = 3_000;
pub const SCAN_EVERY_MS: u64 = 1_000;

/// A scan that has begun.
#[derive(Debug)]
struct Scan {
    found: Vec<Entity>,
    /// The index of the next entity in `found` that may have to be deleted.
    next: usize,
    /// Ids that still have to be re-created.
    missing: Vec<String>,
    /// Ids that Kong did not accept again.
    refused: BTreeMap<String, Failure>,
}

impl Scan {
    fn begin(task: &EntityTask, env: &Environment<'_>) -> Self {
        let found: Vec<_> = env
            .entities
            .iter()
            .filter(|(_, plugin)| **plugin == task.plugin)
            .map(|(id, _)| Entity {
                id: id.clone(),
                scope: "route".into(),
                target: String::new(),
                body: String::new(),
                workspace: String::new(),
            })
            .collect();
        let missing = missing_ids(task, &found).into_iter().collect();
        Self {
            found,
            next: 0,
            missing,
            refused: BTreeMap::new(),
        }
    }

    fn recreate(&mut self, id: String, task: &EntityTask, env: &mut Environment<'_>) {
        // Kong rejects an entity whose service or route was deleted in the meantime, or whose place
        // another entity has taken.
        if env.orphans.contains(&id) || !env.config_store.restore_row(&id) {
            self.refused
                .insert(id, Failure::new(Code::ENTITY_REFUSED, "made up"));
            return;
        }
        let plugin = task.plugin.clone();
        env.entities.insert(id.clone(), plugin.clone());
        env.events.push(AgentEvent::EntityAttached { id, plugin });
    }

    /// Deletes the next entity that the task allows. Returns `false` if none is left.
    fn delete_next(&mut self, task: &EntityTask, env: &mut Environment<'_>) -> bool {
        while let Some(entity) = self.found.get(self.next) {
            self.next += 1;
            if may_delete(task, entity) {
                if env.entities.remove(&entity.id).is_some() {
                    env.config_store.delete_row(&entity.id, None);
                    env.events.push(AgentEvent::EntityDeleted {
                        id: entity.id.clone(),
                    });
                }
                return true;
            }
        }
        false
    }

    /// Adds the result to the report. A removal also saves a copy of the entities that the leader
    /// has not recorded yet; a digest of their ids stands for that copy.
    fn finish(self, task: &EntityTask, report: &mut EntityReport, env: &mut Environment<'_>) {
        report.waiting = None;
        if self.found.is_empty() {
            env.events.push(AgentEvent::EmptyScan(task.plugin.clone()));
        }
        let is_removing = task.attach.is_empty();
        if is_removing {
            let ids: Vec<_> = unrecorded_entities(task, &self.found)
                .map(|entity| entity.id.clone())
                .collect();
            let saved = (!ids.is_empty()).then(|| Digest::of(ids.join(" ").as_bytes()));
            env.events.push(AgentEvent::EntitiesSaved { ids });
            record_scan(report, self.found, saved);
        } else {
            record_attach_scan(report, task, self.found, self.refused);
        }
    }
}

impl Process {
    /// Makes one request for each entity task, under the lease. Returns whether it did anything.
    pub fn entity_step(&mut self, machine: &Machine, env: &mut Environment<'_>) -> bool {
        let has_lease = self.has_lease(env.now);
        let mut former = std::mem::take(&mut self.tasks);
        let former_count = former.len();
        let mut did_work = false;
        for task in self.ledger.spec.iter().flat_map(NodeSpec::entity_tasks) {
            let report = EntityReport::for_task(task);
            let position = former
                .iter()
                .position(|work| work.report.is_for_same_task(&report));
            let mut work = match position {
                Some(position) => former.swap_remove(position),
                // The task has changed, so a running scan proves nothing.
                None => TaskWork {
                    report,
                    scan: None,
                    scanned_at: env.now,
                },
            };
            did_work |= work.continue_scan(task, has_lease, machine, env);
            self.tasks.push(work);
        }
        let has_withdrawn_report = self.tasks.len() < former_count;
        did_work || has_withdrawn_report
    }

    /// Whether the lease lasts long enough for one more request.
    pub fn has_lease(&self, now: Timestamp) -> bool {
        now.plus_ms(LEASE_MARGIN_MS) < self.lease_until
    }
}

/// The progress of one task under one grant.
#[derive(Debug)]
pub struct TaskWork {
    /// The result of the scans so far.
    pub report: EntityReport,
    scan: Option<Scan>,
    scanned_at: Timestamp,
}

impl TaskWork {
    /// Does the first thing that is due: begin a scan, re-create an entity, delete one, or finish
    /// the scan. Returns whether it did anything.
    fn continue_scan(
        &mut self,
        task: &EntityTask,
        has_lease: bool,
        machine: &Machine,
        env: &mut Environment<'_>,
    ) -> bool {
        let report = &mut self.report;
        if !has_lease || !machine.kong.is_up {
            self.scan = None;
            report.waiting = Some(Failure::new(Code::LEASE_LOST, "made up"));
            return false;
        }
        let Some(scan) = &mut self.scan else {
            let is_scan_due = env.now.since(self.scanned_at) >= SCAN_EVERY_MS || report.scans == 0;
            if is_scan_due {
                self.scan = Some(Scan::begin(task, env));
            }
            return is_scan_due;
        };

        if let Some(id) = scan.missing.pop() {
            // Kong accepts no entity of a plugin that it has not loaded. A later scan tries again.
            if !machine.kong.loaded.contains_key(&task.plugin) {
                self.scan = None;
                report.waiting = Some(Failure::new(Code::ADMIN_API_BAD_ANSWER, "not enabled"));
                return false;
            }
            scan.recreate(id, task, env);
            return true;
        }
        if scan.delete_next(task, env) {
            return true;
        }
        if let Some(completed_scan) = self.scan.take() {
            completed_scan.finish(task, report, env);
            self.scanned_at = env.now;
        }
        true
    }
}
