//! Writes the note that tells the user what is left to do after an install.
//!
//! Kong's configuration can reach nodes that the install does not: other nodes on the same
//! database, or data planes in another group. They too need the plugin before it is configured.

use std::collections::BTreeSet;

use kctl_protocol::attention::join_names;
use kctl_protocol::name::NodeId;
use kctl_protocol::plural;
use kctl_protocol::spec::KongRole;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::model::{ClusterState, Node};
use kctl_state::state::operation::{Operation, OperationKind};
use kctl_views::ViewSources;

use crate::hybrid::{ConfigOwner, peer_groups_with_role};

/// What the user still has to do before the plugin can be used; empty if nothing.
pub fn remaining_steps_note(sources: ViewSources<'_>, operation: &Operation) -> String {
    if operation.kind == OperationKind::Remove {
        return String::new();
    }
    if ConfigOwner::of(&sources, &operation.group) == ConfigOwner::Unmanaged {
        return unmanaged_control_plane_note(operation);
    }
    data_plane_note(&sources, operation)
        .or_else(|| shared_database_note(sources.state, operation))
        .or_else(|| declarative_config_note(sources.state, operation))
        .unwrap_or_default()
}

/// What is left to do on a control plane that has no agent.
fn unmanaged_control_plane_note(operation: &Operation) -> String {
    let consequence = match operation.kind {
        OperationKind::Upgrade => {
            "kctl did not check the configurations there, and they need this release's schema"
        }
        _ => "it needs the plugin before you configure it",
    };
    let pull = SuggestedCommand::new("plugin pull")
        .arg(format!("{}@{}", operation.plugin, operation.version));
    format!(
        "The control plane of these data planes has no agent: {consequence}. \
         For Konnect, set KCTL_KONNECT_URL, or upload schema.lua by hand. Take it from the \
         release, because --as changes it: {pull}"
    )
}

/// A note if data planes in another group lack the release.
fn data_plane_note(sources: &ViewSources<'_>, operation: &Operation) -> Option<String> {
    let Operation {
        plugin,
        group,
        release,
        ..
    } = operation;
    let data_plane_groups = peer_groups_with_role(sources, group, &KongRole::DataPlane);
    let peer = data_plane_groups.iter().find(|peer| {
        let record = sources.state.plugin(peer, plugin);
        record.and_then(|record| record.release) != Some(*release)
    })?;
    Some(format!(
        "The data planes of group {peer} use the configuration of this group, but do not have \
         {plugin} {}. Install it there too before you configure it (--group {peer}).",
        operation.version
    ))
}

/// A note if nodes use the same database as the operation's nodes but will lack its plugin.
fn shared_database_note(state: &ClusterState, operation: &Operation) -> Option<String> {
    let Operation {
        plugin,
        group,
        target,
        ..
    } = operation;
    // Nodes that are leaving the cluster do not count.
    let staying_nodes = state.nodes.iter().filter(|(_, node)| node.is_staying());
    let databases: BTreeSet<&str> = staying_nodes
        .clone()
        .filter(|(id, node)| &node.group == group && target.includes(id))
        .map(|(_, node)| node.facts.datastore.as_str())
        .filter(|database| !database.is_empty())
        .collect();
    let nodes_without_plugin: Vec<&str> = staying_nodes
        .filter(|(_, node)| databases.contains(node.facts.datastore.as_str()))
        .filter(|(id, node)| !will_have_plugin(state, operation, id, node))
        .map(|(id, _)| id.as_str())
        .collect();
    if nodes_without_plugin.is_empty() {
        return None;
    }

    Some(format!(
        "Do not configure the plugin yet: {} {} the same database without it, and Kong would \
         not start again there. First run: {}.",
        join_names(&nodes_without_plugin),
        plural::verb(nodes_without_plugin.len(), "use"),
        SuggestedCommand::new("plugin enable")
            .arg(plugin)
            .all_nodes()
            .group(group)
    ))
}

fn will_have_plugin(state: &ClusterState, operation: &Operation, id: &NodeId, node: &Node) -> bool {
    if node.group == operation.group {
        return operation.target.includes(id);
    }
    state
        .plugin(&node.group, &operation.plugin)
        .is_some_and(|plugin| plugin.target.includes(id))
}

/// A note if the undo of a removal cannot restore configurations, because the user owns the files.
fn declarative_config_note(state: &ClusterState, operation: &Operation) -> Option<String> {
    let Operation { plugin, group, .. } = operation;
    // An undo that replaces no release brings back a plugin that was removed.
    let undoes_removal = operation.undo_to.is_some() && operation.previous.is_none();
    let has_dbless_node = state
        .nodes_of(group)
        .any(|(_, node)| node.facts.has_admin_api && node.facts.datastore.is_empty());
    let kctl_writes_files = state.has_configs_in_files(group);
    let user_must_restore = undoes_removal && has_dbless_node && !kctl_writes_files;
    if !user_must_restore {
        return None;
    }
    Some(format!(
        "The nodes have no database, so kctl cannot restore configurations of {plugin}: \
         add them to the declarative configuration."
    ))
}
