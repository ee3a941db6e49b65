//! Finds where a plan meets what another writer has set.

use std::collections::BTreeSet;

use crate::Entry;
use crate::compare::{Action, Change};
use crate::edit::Settings;
use crate::exchange::pending::LiveConfigs;
use crate::exchange::{ConfigSet, KongSnapshot};
use crate::review::overlap;

/// Fills in [`Change::overwrites`]. `stored` is kctl's version of the configurations before them.
pub(super) fn mark(
    changes: &mut [Change],
    stored: &ConfigSet,
    kong: &KongSnapshot,
    live: &LiveConfigs<'_>,
) {
    let entries = stored.index_by_id();
    for change in changes {
        let entry = entries.get(change.id.as_str()).copied();
        let drift = list_drift(&change.id, entry, stored, kong, live);
        change.overwrites = match change.action {
            _ if drift.is_empty() => continue,
            Action::Create | Action::Delete => vec![String::new()],
            Action::Update => {
                let paths = change.fields.iter().map(|field| field.path.clone());
                paths
                    .filter(|path| drift.iter().any(|drifted| overlap(path, drifted)))
                    .collect()
            }
        };
    }
}

/// The plugins of the configurations that have drifted from `stored`, and that either the `changes`
/// or the `new` set change.
pub(super) fn list_drifted_plugins(
    changes: &[Change],
    stored: &ConfigSet,
    new: &ConfigSet,
    kong: &KongSnapshot,
    live: &LiveConfigs<'_>,
) -> BTreeSet<String> {
    let old_entries = stored.index_by_id();
    let new_entries = new.index_by_id();
    let entries = old_entries.iter().chain(&new_entries);
    entries
        .filter(|(id, _)| old_entries.get(*id) != new_entries.get(*id))
        .map(|(id, entry)| (*id, &entry.name))
        .chain(
            changes
                .iter()
                .map(|change| (change.id.as_str(), &change.plugin)),
        )
        .collect::<BTreeSet<_>>()
        .into_iter()
        .filter(|(id, _)| {
            !list_drift(id, old_entries.get(id).copied(), stored, kong, live).is_empty()
        })
        .map(|(_, plugin)| plugin.clone())
        .collect()
}

/// The paths in which Kong's entity differs from kctl's `entry`. The empty path is the whole entity.
fn list_drift(
    id: &str,
    entry: Option<&Entry>,
    stored: &ConfigSet,
    kong: &KongSnapshot,
    live: &LiveConfigs<'_>,
) -> Vec<String> {
    match (entry, live.by_id(id)) {
        (Some(entry), Some(row)) => {
            let schema = kong.schemas.get(&entry.name);
            Settings::of(entry, schema)
                .list_differences(&Settings::of_entity(&row.fields.unpack(), schema))
                .iter()
                .map(|path| path.join("."))
                .collect()
        }
        // All values of an entity that kctl does not manage are another writer's.
        (None, Some(_)) => ["config", "enabled", "protocols"].map(str::to_owned).into(),
        (Some(_), None) if !stored.created.contains(id) => vec![String::new()],
        (_, None) => Vec::new(),
    }
}
