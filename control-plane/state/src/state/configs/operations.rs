//! Decides what an operation on a plugin means for the plugin's managed configurations.
//!
//! Two histories matter here. `Group::configs` has the revisions of the configurations that kctl
//! writes to Kong. `Group::history` has the successful installs, upgrades and removals of each
//! plugin.
//!
//! - [`is_suspended`]: agents leave a plugin's configurations alone while nodes may lack the
//!   plugin, that is from the start of a removal, and during a first install.
//! - [`is_outdated`]: they no longer apply if the plugin was removed and installed again since
//!   their revision. Only an undo of a removal brings configurations back; a new install does not.
//! - [`begin_finishing`]: after an operation's last step, agents write its configurations back, or
//!   fit them to the schema of the release that now runs.

use std::collections::BTreeSet;

use kctl_protocol::digest::Digest;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::time::Timestamp;

use super::{Configs, renew_applier_grant};
use crate::state::command::LogStamp;
use crate::state::history::HistoryEntry;
use crate::state::model::{ClusterState, Group};
use crate::state::operation::{Operation, OperationKind, Phase, StepKind};

/// The plugins of the newest revision whose configurations are suspended or outdated.
pub fn suspended_plugins(state: &ClusterState, group: &Group) -> BTreeSet<String> {
    let Some(newest) = group.configs.newest() else {
        return BTreeSet::new();
    };
    newest
        .plugins
        .iter()
        .filter(|plugin| has_lost_configs(state, group, plugin, newest.at))
        .cloned()
        .collect()
}

/// Whether the configurations that a revision from `at` gave `plugin` are suspended or outdated.
pub fn has_lost_configs(state: &ClusterState, group: &Group, plugin: &str, at: Timestamp) -> bool {
    is_suspended(state, group, plugin) || is_outdated(group, plugin, at)
}

/// Whether a revision of configurations from `at` no longer applies to `plugin`, because the plugin
/// was removed and then installed anew after that time.
pub fn is_outdated(group: &Group, plugin: &str, at: Timestamp) -> bool {
    // The plugin's history shows a reinstall only until the next removal, or until it is trimmed.
    // So `end_operation` also stores the time in `Configs::reinstalled`.
    let reinstalled =
        reinstalled_at(group, plugin).or(group.configs.reinstalled.get(plugin).copied());
    reinstalled.is_some_and(|reinstalled| at < reinstalled)
}

/// When the plugin was installed again after its last removal, unless an undo did that.
fn reinstalled_at(group: &Group, plugin: &str) -> Option<Timestamp> {
    let history = history_of(group, plugin);
    let last_removal = history.iter().rposition(HistoryEntry::is_removal)?;
    let install = history.get(last_removal + 1)?;
    let is_undo = install.undo_to.is_some();
    if is_undo { None } else { Some(install.at) }
}

fn history_of<'a>(group: &'a Group, plugin: &str) -> &'a [HistoryEntry] {
    let entry = group
        .history
        .iter()
        .find(|(name, _)| name.as_str() == plugin);
    entry.map_or(&[], |(_, history)| history)
}

/// Whether agents must leave the configurations of `plugin` alone: the plugin is being removed,
/// installed for the first time, or was removed.
pub fn is_suspended(state: &ClusterState, group: &Group, plugin: &str) -> bool {
    let Some((_, record)) = group
        .plugins
        .iter()
        .find(|(name, _)| name.as_str() == plugin)
    else {
        // kctl has either removed the plugin, or never installed it, as with a bundled one.
        return history_of(group, plugin)
            .last()
            .is_some_and(HistoryEntry::is_removal);
    };

    // A finishing operation waits for agents to write the configurations.
    if group.configs.finishing.contains_key(plugin) {
        return false;
    }
    let is_first_install = record.release.is_none();
    let is_being_removed = state
        .running_operation(record)
        .is_some_and(|operation| operation.kind == OperationKind::Remove);
    is_first_install || is_being_removed
}

/// Whether kctl manages configurations of the operation's plugin that are not outdated.
pub(in crate::state) fn has_managed_configs(state: &ClusterState, operation: &Operation) -> bool {
    let Some(group) = state.groups.get(&operation.group) else {
        return false;
    };
    let plugin = operation.plugin.as_str();
    state.former_format.ties_operations_to_configs()
        && group.configs.newest().is_some_and(|newest| {
            newest.plugins.contains(plugin) && !is_outdated(group, plugin, newest.at)
        })
}

/// After an operation's last step, marks it as finishing if its plugin's configurations may have to
/// change. Agents then compare them with those in Kong again.
pub(in crate::state) fn begin_finishing(state: &mut ClusterState, at: LogStamp, id: &OperationId) {
    let Some(operation) = state.operations.get(id) else {
        return;
    };
    let has_steps_left = operation.current_step().is_some();
    if has_steps_left || !has_managed_configs(state, operation) {
        return;
    }
    let Some(group) = state.groups.get_mut(&operation.group) else {
        return;
    };
    if !can_affect_configs(group, operation) {
        return;
    }
    let Some(former) = find_replaced_release(group, operation) else {
        return;
    };

    group
        .configs
        .finishing
        .insert(operation.plugin.to_string(), former);
    // The applier, the node that writes the configurations, quotes its grant (a log position) in
    // each report. With a new grant, only a comparison that begins from now on counts.
    renew_applier_grant(&mut group.configs, at);
}

/// Whether the configurations come back with this operation, or may have to follow another schema.
fn can_affect_configs(group: &Group, operation: &Operation) -> bool {
    if operation.policy.rehearsal_only {
        return false;
    }
    let is_rolling_back = operation.phase == Phase::RollingBack;
    match operation.kind {
        // An aborted removal brings the configurations back.
        OperationKind::Remove => is_rolling_back,
        // Of all installs, only the successful undo of a removal does.
        OperationKind::Install => operation.undo_to.is_some() && !is_rolling_back,
        // Without a database, the configurations are in a declarative file on each node. The agent
        // has already adapted that file, in the reload that changed the release.
        OperationKind::Upgrade if group.configs.in_files => false,
        OperationKind::Upgrade if is_rolling_back => has_loaded_older_release(operation),
        // The new release may have another schema.
        OperationKind::Upgrade => true,
    }
}

/// Whether the operation is a downgrade or undo that reached some nodes before it rolled back.
/// These nodes may have dropped the fields that the older release does not know.
fn has_loaded_older_release(operation: &Operation) -> bool {
    if !operation.policy.purpose.goes_back() {
        return false;
    }
    let rolled_back_nodes = operation.dispatched_nodes(&[StepKind::Restore]);
    !rolled_back_nodes.is_empty()
}

/// Finds the release that the nodes ran before their present one. Agents need its schema to see
/// which fields are new. Otherwise they would take those for changes that others made in Kong.
fn find_replaced_release(group: &Group, operation: &Operation) -> Option<Digest> {
    match operation.kind {
        // Of removals and installs, `can_affect_configs` admits only an aborted removal and the
        // undo of one. In both, the configurations date from the removed release.
        OperationKind::Remove => Some(operation.release),
        OperationKind::Install => {
            let undone_removal = group.history.get(&operation.plugin)?.last()?;
            Some(undone_removal.release)
        }
        // A rollback replaces the operation's own release.
        OperationKind::Upgrade if operation.phase == Phase::RollingBack => Some(operation.release),
        OperationKind::Upgrade => operation.previous,
    }
}

/// Ends the operation's wait for configurations, and remembers a reinstall. Call it after the
/// plugin's history has the result of the operation.
pub(in crate::state) fn end_operation(state: &mut ClusterState, operation: &Operation) {
    let Some(group) = state.groups.get_mut(&operation.group) else {
        return;
    };
    let plugin = operation.plugin.to_string();
    group.configs.finishing.remove(&plugin);

    if state.former_format.ties_operations_to_configs()
        && let Some(at) = reinstalled_at(group, &plugin)
    {
        let Configs {
            reinstalled,
            revisions,
            ..
        } = &mut group.configs;
        reinstalled.insert(plugin, at);
        // Keep the map small: it matters only for plugins that a kept revision configures.
        reinstalled.retain(|plugin, _| {
            revisions
                .iter()
                .any(|revision| revision.plugins.contains(plugin))
        });
    }
}
