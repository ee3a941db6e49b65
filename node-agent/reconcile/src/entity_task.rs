//! Decides what a node writes for an [`EntityTask`], and what it reports.
//!
//! An entity is one configuration of a plugin, as Kong stores it. The task deletes a plugin's
//! entities for a removal, or re-creates them for an undo (the step `attach`).
//!
//! Before the node deletes an entity, it saves a copy, and the leader records the id in the Raft
//! log. `task.delete` has the recorded ids.
//!
//! The node scans Kong for the entities, then writes, then reports the scan, and begins again. So a
//! write shows only in the report after the next scan.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::unknown_fields::has_condition;
use kctl_protocol::digest::Digest;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::spec::{Entity, EntityReport, EntityTask, Failure};
use serde_json::{Map, Value};

/// Added to the `target` of an entity that has a `condition`. A target lists what it applies to.
/// Any item besides a route and a service tells the leader that only some requests are affected.
const CONDITION_TARGET: &str = "condition=set";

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

/// Adds a scan to the report. `saved` is the digest of the copies that were saved after it, if any.
pub fn record_scan(
    report: &mut EntityReport,
    scanned_entities: Vec<Entity>,
    saved: Option<Digest>,
) {
    report.scans += 1;
    report.empty_in_a_row = extend_or_reset(report.empty_in_a_row, scanned_entities.is_empty());
    report.saved = saved;
    report.entities = scanned_entities.into_iter().map(strip_body).collect();
}

/// Adds the scan of a task that re-creates entities. `refused` has the ids that Kong would not
/// accept again, with its errors. The task does not wait for those.
pub fn record_attach_scan(
    report: &mut EntityReport,
    task: &EntityTask,
    scanned_entities: Vec<Entity>,
    refused: BTreeMap<String, Failure>,
) {
    let is_attach_finished = missing_ids(task, &scanned_entities)
        .iter()
        .all(|id| refused.contains_key(id));
    let nothing_saved = None;
    record_scan(report, scanned_entities, nothing_saved);
    report.attached_in_a_row = extend_or_reset(report.attached_in_a_row, is_attach_finished);
    report.refused = refused;
}

/// Updates a count of consecutive scans that met a condition.
fn extend_or_reset(streak: u64, is_met: bool) -> u64 {
    if is_met { streak + 1 } else { 0 }
}

/// A report names the entities, but does not carry their content. Of a `condition`, it tells only
/// that there is one.
fn strip_body(mut entity: Entity) -> Entity {
    let body = std::mem::take(&mut entity.body);
    let fields: Map<String, Value> = serde_json::from_str(&body).unwrap_or_default();
    if has_condition(&fields) {
        if !entity.target.is_empty() {
            entity.target.push(',');
        }
        entity.target.push_str(CONDITION_TARGET);
    }
    entity
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_is_reported_as_a_further_target() {
        for (target, body, reported) in [
            ("route=r", r#"{"condition":null}"#, "route=r"),
            ("route=r", r#"{"condition":"a"}"#, "route=r,condition=set"),
            ("", r#"{"condition":"a"}"#, "condition=set"),
        ] {
            let entity = Entity {
                target: target.into(),
                body: body.into(),
                ..Entity::default()
            };
            assert_eq!(strip_body(entity).target, reported);
        }
    }
}
