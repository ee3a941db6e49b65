//! Keeps suspended configurations out of a comparison.
//!
//! A configuration is suspended while its plugin is being installed for the first time, is being
//! removed, or was removed. kctl keeps it in its stored set of configurations, but leaves it alone
//! in Kong. So the leader takes it out of the set that an agent compares with Kong, and puts it
//! back into the set that the agent answers with.

use std::collections::BTreeSet;

use kctl_kong_config::ConfigEntry;
use kctl_kong_config::compare::EntityChange;
use kctl_kong_config::exchange::{ConfigSet, Question};
use kctl_protocol::name::GroupName;
use kctl_state::state::ClusterState;
use kctl_state::state::configs::is_suspended;

/// The plugins of `set` whose configurations are suspended.
pub fn list_plugins(state: &ClusterState, group: &GroupName, set: &ConfigSet) -> BTreeSet<String> {
    let Some(record) = state.groups.get(group) else {
        return BTreeSet::new();
    };
    let mut plugins: BTreeSet<_> = set.entries.iter().map(|entry| &entry.name).collect();
    plugins.retain(|plugin| is_suspended(state, record, plugin));
    plugins.into_iter().cloned().collect()
}

/// Takes the entries of `plugins` out of the question's set. An entry that the request deletes
/// stays, so that the agent drops it from the new set.
pub fn take_out(question: &mut Question, plugins: &BTreeSet<String>) -> Vec<ConfigEntry> {
    let deleted = &question.request.delete;
    let is_deleted = |entry: &ConfigEntry| entry.id.as_ref().is_some_and(|id| deleted.contains(id));
    let set = &mut question.stored;
    let taken: Vec<_> = set
        .entries
        .extract_if(.., |entry| {
            plugins.contains(&entry.name) && !is_deleted(entry)
        })
        .collect();
    // `owned` has the ids that kctl manages. The agent deletes those that have no entry.
    for id in taken.iter().filter_map(|entry| entry.id.as_ref()) {
        set.owned.remove(id);
    }
    taken
}

/// Adds a change for each suspended entry that the request deletes, which [`take_out`] has left in
/// `set`. The agent reports no change for an entry that Kong does not have.
pub fn add_deletions(changes: &mut Vec<EntityChange>, set: &ConfigSet, plugins: &BTreeSet<String>) {
    for entry in &set.entries {
        let is_of_entry = |change: &EntityChange| entry.id.as_ref() == Some(&change.id);
        if plugins.contains(&entry.name) && !changes.iter().any(is_of_entry) {
            changes.push(EntityChange::forget(entry));
        }
    }
}

pub fn put_back(set: &mut ConfigSet, entries: &[ConfigEntry]) {
    set.entries.extend_from_slice(entries);
    let ids = entries.iter().filter_map(|entry| entry.id.clone());
    set.owned.extend(ids);
}
