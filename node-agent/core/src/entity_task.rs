//! Decides what a node writes for an [`EntityTask`], and what it reports.
//!
//! An *entity* is one configuration of a plugin, as Kong stores it. The task deletes a plugin's
//! entities for a removal, or re-creates (*attaches*) them for an undo. A *scan* lists them all.
//!
//! Before the node deletes an entity, it saves a copy, and the leader records the id in the Raft
//! log. `task.delete` has the recorded ids.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::digest::Digest;
use kctl_shared::mutant::Mutant;
use kctl_shared::spec::{Entity, EntityReport, EntityTask, Failure};

/// Whether the task permits deleting this entity. Only ids that the log recorded may be deleted.
pub fn may_delete(task: &EntityTask, entity: &Entity) -> bool {
    // A mutant is a bug that tests switch on, to show that they would catch it.
    task.delete.contains(&entity.id) || Mutant::DeleteByName.is_planted()
}

/// Entities that must be saved before the log can record them.
pub fn unrecorded_entities<'a>(
    task: &'a EntityTask,
    scanned_entities: &'a [Entity],
) -> impl Iterator<Item = &'a Entity> {
    scanned_entities
        .iter()
        .filter(|entity| !task.scan_only && !task.delete.contains(&entity.id))
}

/// Ids to re-create. An existing entity with such an id stays unchanged.
pub fn missing_ids(task: &EntityTask, scanned_entities: &[Entity]) -> BTreeSet<String> {
    let existing_ids: BTreeSet<_> = scanned_entities
        .iter()
        .map(|entity| entity.id.as_str())
        .collect();
    task.attach
        .iter()
        .filter(|id| !existing_ids.contains(id.as_str()))
        .cloned()
        .collect()
}

/// Adds a complete scan to the report. Entities that the same round has deleted still count as
/// found. `saved` is the digest of the copies that the round has saved, if it saved any.
pub fn record_scan(
    report: &mut EntityReport,
    scanned_entities: Vec<Entity>,
    saved: Option<Digest>,
) {
    report.scans += 1;
    report.empty_in_a_row = if scanned_entities.is_empty() {
        report.empty_in_a_row + 1
    } else {
        0
    };
    report.saved = saved;
    report.entities = scanned_entities
        .into_iter()
        .map(|entity| Entity {
            body: String::new(),
            ..entity
        })
        .collect();
}

/// Counts a complete scan. Entities re-created after it still count as missing: only the next scan
/// can show them.
pub fn record_attach_scan(
    report: &mut EntityReport,
    task: &EntityTask,
    scanned_entities: Vec<Entity>,
    refused: BTreeMap<String, Failure>,
) {
    let is_complete = missing_ids(task, &scanned_entities)
        .iter()
        .all(|id| refused.contains_key(id));
    record_scan(report, scanned_entities, None);
    report.attached_in_a_row = if is_complete {
        report.attached_in_a_row + 1
    } else {
        0
    };
    report.refused = refused;
}
