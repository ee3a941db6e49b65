//! Fills in the report for the leader after a *round*: one comparison of kctl's plugin
//! configurations (the *set*) with Kong's entities, and the writes that followed.
//!
//! The leader's *task* names a *revision*, one version of the set. A difference that the revision
//! did not cause is *drift*, and overwriting it is *healing*.

use std::collections::BTreeMap;

use kctl_kong_config::exchange::ConfigSet;
use kctl_shared::configs::{ConfigReport, ConfigTask, HealReport};
use kctl_shared::spec::{Failure, NodeSpec};
use kctl_shared::time::Timestamp;

use super::diff::RoundDiff;
use crate::entities::configs::messages::{Tense, describe};

/// The most differences that a report describes.
const MAX_DESCRIPTIONS: usize = 20;

/// Reports the writes that healed drift: Kong accepted them, and the revision did not ask for them.
pub(super) fn report_healed_drift(
    report: &mut ConfigReport,
    diff: &RoundDiff,
    task: &ConfigTask,
    set: &ConfigSet,
) {
    let attempted_writes = &diff.due;
    let is_writing_revision = task.write;
    let healed = attempted_writes.iter().filter(|change| {
        let is_part_of_revision = is_writing_revision && set.changed.contains(&change.id);
        let is_accepted = !diff.refused.contains_key(&change.id);
        is_accepted && !is_part_of_revision
    });
    let what: Vec<String> = healed
        .take(MAX_DESCRIPTIONS)
        .map(|change| describe(change, Tense::Past))
        .collect();
    if !what.is_empty() {
        report.healed = Some(HealReport {
            at: Timestamp::now(),
            what,
        });
    }
}

/// Reports how Kong differed at the start of the round, and what it has refused. A *conflict*
/// is a sentence about a configuration that Kong cannot have as the set describes it.
pub(super) fn report_differences(
    report: &mut ConfigReport,
    diff: RoundDiff,
    task: &ConfigTask,
    set: &ConfigSet,
    spec: &NodeSpec,
) {
    let RoundDiff {
        changes,
        conflicts,
        refused,
        ..
    } = diff;
    report.differing = u32::try_from(changes.len() + conflicts.len()).unwrap_or(u32::MAX);
    let differences = changes
        .iter()
        .filter(|change| !refused.contains_key(&change.id))
        .map(|change| describe(change, Tense::Present));
    // All differences are counted above, but only the first few are described.
    report.first = conflicts
        .into_iter()
        .chain(differences)
        .take(MAX_DESCRIPTIONS)
        .collect();

    report.lacking = find_lacking_configs(&refused, task, set, spec);
    report.refused = refused;
    // Tell the leader which plugins this comparison has left out.
    report.except.clone_from(&task.except);
    report.scans += 1;
}

/// Finds the configurations that Kong has just refused while an operation on their plugin, such as
/// an upgrade, is about to end. Kong will lack them afterwards. Maps the id of each to its plugin.
fn find_lacking_configs(
    refused: &BTreeMap<String, Failure>,
    task: &ConfigTask,
    set: &ConfigSet,
    spec: &NodeSpec,
) -> BTreeMap<String, String> {
    let mut plugins_by_id = BTreeMap::new();
    for entry in &set.entries {
        let Some(id) = &entry.id else {
            continue;
        };
        let is_operation_ending = spec.finishing.contains_key(&entry.name);
        let is_newly_refused = refused.contains_key(id) && !task.refused.contains_key(id);
        if is_operation_ending && is_newly_refused {
            plugins_by_id.insert(id.clone(), entry.name.clone());
        }
    }
    plugins_by_id
}
