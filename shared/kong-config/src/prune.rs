//! Limits a prune to some plugins, by replacing it with a list of deletions.

use kctl_protocol::proto::v1::ConfigChange;

use crate::compare::Action;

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

/// Takes the deletions of the `removed` plugins out of `due`, and returns the ids of all others. A
/// removal must delete the configurations of its plugin itself, so that its undo restores them.
pub fn spare_configs_of_removals(due: &mut Vec<ConfigChange>, removed: &[String]) -> Vec<String> {
    due.retain(|change| change.action != Action::Delete || !removed.contains(&change.plugin));
    list_deleted_ids(due, |_| true)
}
