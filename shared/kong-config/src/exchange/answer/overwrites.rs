//! Finds the planned changes that would overwrite drift: values that another writer has set in Kong
//! since kctl stored the configuration.

use std::collections::BTreeSet;

use crate::ConfigEntry;
use crate::compare::{Action, EntityChange};
use crate::edit::ConfigSettings;
use crate::exchange::ConfigSet;
use crate::exchange::pending::LiveConfigs;
use crate::review::overlap;

/// A path names a field, such as `config.minute`. The empty path stands for the whole entity.
const WHOLE_ENTITY: String = String::new();

/// Fills in [`EntityChange::overwrites`]. Returns the plugins with a configuration that changes and
/// has drift. `stored` and `new` are kctl's configurations before and after the `changes`, and
/// `live` are those in Kong.
pub(super) fn mark(
    changes: &mut [EntityChange],
    stored: &ConfigSet,
    new: &ConfigSet,
    live: &LiveConfigs<'_>,
) -> BTreeSet<String> {
    let old_entries = stored.index_by_id();
    let drift_of = |id: &str| list_drift(id, old_entries.get(id).copied(), stored, live);
    let mut drifted_plugins = BTreeSet::new();
    let mut checked_ids = BTreeSet::new();
    for change in changes {
        let drift = drift_of(&change.id);
        if !drift.is_empty() {
            change.overwrites = list_overwritten(change, &drift);
            drifted_plugins.insert(change.plugin.clone());
        }
        checked_ids.insert(change.id.as_str());
    }

    // `changes` lacks a configuration if another writer has already given Kong its new values.
    // Nothing is overwritten then, but it still changes in kctl and has drift.
    let new_entries = new.index_by_id();
    for (id, entry) in old_entries.iter().chain(&new_entries) {
        let has_changed = old_entries.get(id) != new_entries.get(id);
        if has_changed && checked_ids.insert(id) && !drift_of(id).is_empty() {
            drifted_plugins.insert(entry.name.clone());
        }
    }
    drifted_plugins
}

/// The paths with `drift` that the change writes. A creation or deletion writes all of them.
fn list_overwritten(change: &EntityChange, drift: &[String]) -> Vec<String> {
    if change.action != Action::Update {
        return vec![WHOLE_ENTITY];
    }
    let fields = change.fields.iter().filter(|field| !field.only_adds_tag());
    fields
        .map(|field| field.path.clone())
        .filter(|path| drift.iter().any(|drifted| overlap(path, drifted)))
        .collect()
}

/// The paths in which Kong's entity `id` differs from `entry`, the configuration that kctl has
/// stored under that id.
fn list_drift(
    id: &str,
    entry: Option<&ConfigEntry>,
    stored: &ConfigSet,
    live: &LiveConfigs<'_>,
) -> Vec<String> {
    match (entry, live.by_id(id)) {
        (Some(entry), Some(row)) => {
            let schema = live.schema(&entry.name);
            ConfigSettings::of(entry, schema)
                .list_differences(&ConfigSettings::of_entity(&row.fields.unpack(), schema))
                .iter()
                .map(|path| path.join("."))
                .collect()
        }
        // All values of an entity that kctl does not manage are another writer's.
        (None, Some(_)) => ["config", "enabled", "protocols"].map(str::to_owned).into(),
        // Another writer has deleted it. That is not so for the ids in `created`: kctl has
        // stored those configurations, but an agent has yet to create them in Kong.
        (Some(_), None) if !stored.created.contains(id) => vec![WHOLE_ENTITY],
        (_, None) => Vec::new(),
    }
}
