//! Marks the changes of a plan that overwrite what another writer has set.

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
        let schema = kong.schemas.get(&change.plugin);
        let entry = entries.get(change.id.as_str());
        let drift: Vec<String> = match (entry, live.by_id(&change.id)) {
            (Some(entry), Some(row)) => Settings::of(entry, schema)
                .list_differences(&Settings::of_entity(&row.fields.unpack(), schema))
                .iter()
                .map(|path| path.join("."))
                .collect(),
            // All values of an entity that kctl does not manage are another writer's.
            (None, Some(_)) => ["config", "enabled", "protocols"].map(str::to_owned).into(),
            (Some(_), None) if !stored.created.contains(&change.id) => vec![String::new()],
            (_, None) => Vec::new(),
        };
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
