//! `--prune` deletes all managed configurations that the user's files lack. To limit it to some
//! plugins, the caller takes the changes that it would make, and requests deletions by id instead.

use kctl_protocol::proto::v1::ConfigChange;

use crate::compare::Action;

/// The ids that `changes` delete, of the plugins that `includes_plugin` accepts.
pub fn list_deleted_ids(
    changes: &[ConfigChange],
    includes_plugin: impl Fn(&String) -> bool,
) -> Vec<String> {
    changes
        .iter()
        .filter(|change| change.action == Action::Delete && includes_plugin(&change.plugin))
        .map(|change| change.id.clone())
        .collect()
}

/// Drops from `due` the deletions of configurations of the `removed` plugins, and returns the ids
/// of the remaining deletions. The removal of a plugin must delete its configurations itself, so
/// that its undo restores them.
pub fn spare_configs_of_removals(due: &mut Vec<ConfigChange>, removed: &[String]) -> Vec<String> {
    due.retain(|change| change.action != Action::Delete || !removed.contains(&change.plugin));
    list_deleted_ids(due, |_| true)
}
