//! The view of a plugin's history in a group: one revision for each successful operation.

use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::time::Timestamp;
use kctl_state::state::ClusterState;
use kctl_state::state::history::HistoryEntry;

/// Revisions of the plugin, oldest first.
pub fn history(
    state: &ClusterState,
    group: &GroupName,
    plugin: &PluginName,
) -> Vec<v1::RevisionView> {
    let revisions = state
        .groups
        .get(group)
        .and_then(|group| group.history.get(plugin));
    revisions
        .into_iter()
        .flatten()
        .map(|revision| revision_view(state, group, plugin, revision))
        .collect()
}

fn revision_view(
    state: &ClusterState,
    group: &GroupName,
    plugin: &PluginName,
    revision: &HistoryEntry,
) -> v1::RevisionView {
    let what = if revision.undo_to.is_some() {
        "undo"
    } else {
        revision.kind.as_str()
    };
    v1::RevisionView {
        revision: revision.number,
        what: what.into(),
        plugin: plugin.to_string(),
        group: group.to_string(),
        version: revision.version.clone(),
        digest: revision.release.to_string(),
        method: revision.method.name().into(),
        place: revision.method.directory().into(),
        created_at: Some(Timestamp::to_proto(revision.at)),
        operation: revision.operation.to_string(),
        reason: revision.reason.clone(),
        undo_to: revision.undo_to.unwrap_or_default(),
        pruned: !state.releases.contains_key(&revision.release),
        entities: u32::try_from(revision.entities.len()).unwrap_or(u32::MAX),
    }
}
