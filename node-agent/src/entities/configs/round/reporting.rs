//! Fills in the report for the leader, after a revision's plugin configurations were compared with
//! Kong's entities and the differences were written.
//!
//! A revision is one numbered state of the configurations that kctl manages. A difference that the
//! revision did not cause is drift. Depending on the task, the agent overwrites (heals) drift, or
//! only reports it.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::exchange::ConfigSet;
use kctl_kong_config::writes::{Tense, Writes, describe};
use kctl_protocol::configs::{ConfigReport, ConfigTask, Drift, HealReport};
use kctl_protocol::spec::{Failure, NodeSpec};
use kctl_protocol::time::Timestamp;

/// The most differences that a report describes.
const MAX_DESCRIPTIONS: usize = 20;
/// Beyond those, a report lists up to this many differences without a description. If there are
/// more, it lists only their plugins.
const MAX_NAMED: usize = 200;

/// Reports as healed the writes that Kong accepted, and that the revision did not ask for.
pub(super) fn report_healed_drift(
    report: &mut ConfigReport,
    writes: &Writes,
    task: &ConfigTask,
    set: &ConfigSet,
) {
    let healed = writes.due.iter().filter(|change| {
        let is_part_of_revision = task.write && set.changed.contains(&change.id);
        !writes.refused.contains_key(&change.id) && !is_part_of_revision
    });
    let described = healed.clone().take(MAX_DESCRIPTIONS);
    let what: Vec<_> = described
        .map(|change| describe(change, Tense::Past))
        .collect();
    if !what.is_empty() {
        // Name only the plugins with real drift. The other writes follow an operation, or a
        // revision that this node has missed.
        let repaired = healed.filter(|change| writes.repaired_ids.contains(&change.id));
        report.healed = Some(HealReport {
            at: Timestamp::steady(),
            what,
            plugins: repaired.map(|change| change.plugin.clone()).collect(),
        });
    }
}

/// Reports how Kong differed at the start of the round, and what it has refused.
pub(super) fn report_differences(
    report: &mut ConfigReport,
    writes: Writes,
    task: &ConfigTask,
    set: &ConfigSet,
    spec: &NodeSpec,
) {
    // Each difference is one of three: refused, drift that stays, or a write that was due.
    let refused = writes.refused;
    let mut drift = writes.drift;
    let due = writes
        .due
        .iter()
        .filter(|change| !refused.contains_key(&change.id));
    let differing = drift.len() + refused.len() + due.clone().count();
    report.differing = u32::try_from(differing).unwrap_or(u32::MAX);

    // All differences are counted above, but only the first few are described.
    let undescribed = drift.split_off(drift.len().min(MAX_DESCRIPTIONS));
    // Users do not see these, but the leader offers no undo that would overwrite one. `recreated`
    // has the entities that kctl has deleted and another tool has created again.
    report.other_edits = [writes.recreated, shorten(undescribed)].concat();
    let texts = drift.iter().map(|drift| drift.text.clone());
    report.first = texts
        .chain(due.map(|change| describe(change, Tense::Present)))
        .take(MAX_DESCRIPTIONS)
        .collect();
    report.drift = drift;
    // The plugins of entities that another tool has rewritten with the same values, without kctl's
    // tag.
    report.untagged = writes.untagged;

    report.lacking = find_lacking_configs(&refused, task, set, spec);
    report.refused = refused;
    // Tell the leader which plugins this comparison has left out.
    report.except.clone_from(&task.except);
    report.scans += 1;
}

/// Keeps only the plugin, scope and fields of each difference, or only the plugins if there are too
/// many. That is enough for the leader to see that an undo would conflict.
fn shorten(mut drift: Vec<Drift>) -> Vec<Drift> {
    if drift.len() > MAX_NAMED {
        let plugins: BTreeSet<_> = drift.into_iter().map(|drift| drift.plugin).collect();
        let whole_plugin = |plugin| Drift {
            plugin,
            ..Drift::default()
        };
        return plugins.into_iter().map(whole_plugin).collect();
    }
    for drift in &mut drift {
        drift.text.clear();
        drift.restore.clear();
    }
    drift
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
        // `task.refused` has the refusals from when the revision was written.
        let is_newly_refused = refused.contains_key(id) && !task.refused.contains_key(id);
        if is_operation_ending && is_newly_refused {
            plugins_by_id.insert(id.clone(), entry.name.clone());
        }
    }
    plugins_by_id
}
