//! Applies the commands about the plugin configurations that kctl manages in a group.
//!
//! A person sets a *revision*, the leader assigns the *applier* that writes it to Kong, and then concludes
//! first the writing and then the watch on traffic.
//!
//! The state holds no value of any configuration. A revision names an artifact, in which the whole set is sealed.
//!
//! Agents leave the configurations of a plugin alone while it [is suspended](is_suspended). An answer counts only if it
//! left out exactly the plugins that are suspended now.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::level::Level;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{Failure, Grant};
use kctl_shared::time::Timestamp;

use super::command::{Event, LogStamp, Rejection};
use super::history::Revision;
use super::model::{ClusterState, Group};
use super::operation::{Operation, OperationKind, Phase, StepKind};
use super::rejections::{outdated, unknown_group};
pub use super::stored::configs::{ConfigRevision, Configs, RevisionWatch, WatchOutcome};

/// Revisions that a group keeps. Each one holds a complete set, so the number limits the disk that they take.
const KEPT_REVISIONS: usize = 20;

/// The plugins of the newest revision whose configurations must be left alone.
// RENAME: suspended_plugins
pub fn suspended(state: &ClusterState, group: &Group) -> BTreeSet<String> {
    let Some(newest) = group.configs.newest() else {
        return BTreeSet::new();
    };
    newest
        .plugins
        .iter()
        .filter(|plugin| {
            is_suspended(state, group, plugin) || is_outdated(group, plugin, newest.at)
        })
        .cloned()
        .collect()
}

/// Whether a revision from `at` has the configurations of `plugin` from before its last removal, and the plugin was installed
/// again without them. An undo of the removal brings them back.
pub fn is_outdated(group: &Group, plugin: &str, at: Timestamp) -> bool {
    let reinstalled =
        reinstalled_at(group, plugin).or(group.configs.reinstalled.get(plugin).copied());
    reinstalled.is_some_and(|reinstalled| at < reinstalled)
}

/// When the plugin was installed again after its last removal, unless an undo did that.
fn reinstalled_at(group: &Group, plugin: &str) -> Option<Timestamp> {
    let history = history_of(group, plugin);
    let last_removal = history.iter().rposition(Revision::is_removal)?;
    let install = history.get(last_removal + 1)?;
    install.undo_to.is_none().then_some(install.at)
}

fn history_of<'a>(group: &'a Group, plugin: &str) -> &'a [Revision] {
    let entry = group
        .history
        .iter()
        .find(|(name, _)| name.as_str() == plugin);
    entry.map_or(&[], |(_, revisions)| revisions)
}

/// Whether the configurations of `plugin` must be left alone: the plugin is being removed, installed for the first time,
/// or was removed.
pub fn is_suspended(state: &ClusterState, group: &Group, plugin: &str) -> bool {
    let Some((_, installed)) = group
        .plugins
        .iter()
        .find(|(name, _)| name.as_str() == plugin)
    else {
        return history_of(group, plugin)
            .last()
            .is_some_and(Revision::is_removal);
    };
    let operation = state.running_operation(installed);
    let may_be_missing =
        installed.release.is_none() || operation.is_some_and(|o| o.kind == OperationKind::Remove);
    may_be_missing && !group.configs.finishing.contains_key(plugin)
}

/// Whether the operation waits at its end for configurations of its plugin that kctl manages.
pub(super) fn has_managed_configs(state: &ClusterState, operation: &Operation) -> bool {
    let Some(group) = state.groups.get(&operation.group) else {
        return false;
    };
    let plugin = operation.plugin.as_str();
    state.feature_level >= Level::FIVE
        && group.configs.newest().is_some_and(|newest| {
            newest.plugins.contains(plugin) && !is_outdated(group, plugin, newest.at)
        })
}

/// After an operation's last step, asks for a new comparison of the plugin's configurations if they may have to change.
pub(super) fn begin_finishing(state: &mut ClusterState, at: LogStamp, id: &OperationId) {
    let Some(operation) = state.operations.get(id) else {
        return;
    };
    if operation.current().is_some() || !has_managed_configs(state, operation) {
        return;
    }
    let Some(group) = state.groups.get_mut(&operation.group) else {
        return;
    };
    let Some(former) = former_release(group, operation) else {
        return;
    };
    group
        .configs
        .finishing
        .insert(operation.plugin.to_string(), former);
    if let Some((_, grant)) = &mut group.configs.applier {
        *grant = at.grant();
    }
}

/// The release that the configurations were last fitted to, if they return with this operation or their schema may change.
fn former_release(group: &Group, operation: &Operation) -> Option<Digest> {
    let rolls_back = operation.phase == Phase::RollingBack;
    match operation.kind {
        // An aborted removal brings the configurations back.
        OperationKind::Remove => rolls_back.then_some(operation.release),
        // Of all installs, only the successful undo of a removal does.
        OperationKind::Install if rolls_back || operation.undo_to.is_none() => None,
        OperationKind::Install => Some(group.history.get(&operation.plugin)?.last()?.release),
        // A node fits its declarative file in the same reload.
        OperationKind::Upgrade if group.configs.in_files => None,
        OperationKind::Upgrade if rolls_back => {
            let may_have_dropped = operation.policy.purpose.goes_back()
                && !operation.touched(&[StepKind::Restore]).is_empty();
            may_have_dropped.then_some(operation.release)
        }
        OperationKind::Upgrade => operation.previous,
    }
}

/// Ends the operation's wait for configurations, and remembers a reinstall. Call it after the plugin's
/// history has the result of the operation.
pub(super) fn end_operation(state: &mut ClusterState, operation: &Operation) {
    let Some(group) = state.groups.get_mut(&operation.group) else {
        return;
    };
    let plugin = operation.plugin.to_string();
    group.configs.finishing.remove(&plugin);
    if state.feature_level >= Level::FIVE
        && let Some(at) = reinstalled_at(group, &plugin)
    {
        let Configs {
            reinstalled,
            revisions,
            ..
        } = &mut group.configs;
        reinstalled.insert(plugin, at);
        reinstalled.retain(|plugin, _| {
            revisions
                .iter()
                .any(|revision| revision.plugins.contains(plugin))
        });
    }
}

/// Adds a revision, which becomes what Kong should have.
///
/// # Errors
/// `CONFIG_CHANGED` when `revision` does not follow the newest one; `REQUEST_ID_REUSED`.
pub(super) fn set(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    revision: ConfigRevision,
) -> Result<Vec<Event>, Rejection> {
    let record = state
        .groups
        .get_mut(group)
        .ok_or_else(|| unknown_group(group))?;

    // Recognize a retry before checking the number: its own first try has already taken that number.
    let configs = &mut record.configs;
    if let Some(known) = configs
        .revisions
        .iter()
        .find(|r| r.request.id == revision.request.id)
    {
        return if known.request == revision.request {
            Ok(vec![Event::ConfigsSet {
                group: group.clone(),
                revision: known.number,
            }])
        } else {
            let message = format!(
                "request id {} belongs to another request",
                revision.request.id
            );
            Err(Rejection::new(Code::REQUEST_ID_REUSED, message)
                .hint("use a new --request-id for a new request"))
        };
    }

    let newest = configs.newest().map_or(0, |r| r.number);
    if revision.number != newest + 1 {
        let message = format!("the configurations of group {group} changed in the meantime");
        return Err(Rejection::new(Code::CONFIG_CHANGED, message).hint("run the command again"));
    }

    let number = revision.number;
    configs.revisions.push(ConfigRevision {
        at: at.proposed_at,
        applied: None,
        ..revision
    });
    let excess = configs.revisions.len().saturating_sub(KEPT_REVISIONS);
    configs.revisions.drain(..excess);

    // A new grant keeps a report about the former revision from concluding this one.
    if let Some((_, grant)) = &mut configs.applier {
        *grant = at.grant();
    }
    state.generation = at.index;
    Ok(vec![Event::ConfigsSet {
        group: group.clone(),
        revision: number,
    }])
}

/// Makes `node` the applier, in place of the one with the grant `replaces`.
///
/// # Errors
/// `SUPERSEDED`.
pub(super) fn assign(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    node: NodeId,
    replaces: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    let is_eligible = state
        .nodes
        .get(&node)
        .is_some_and(|record| record.group == *group && record.facts.has_admin_api);
    let record = state.groups.get_mut(group).filter(|record| {
        let current_grant = record.configs.applier.as_ref().map(|(_, grant)| *grant);
        is_eligible && current_grant == replaces
    });
    let Some(record) = record else {
        let message = format!("node {node} cannot write the configurations of group {group}");
        return Err(outdated(message));
    };
    record.configs.applier = Some((node.clone(), at.grant()));
    state.generation = at.index;
    Ok(vec![Event::ConfigApplierAssigned {
        group: group.clone(),
        node,
    }])
}

/// Records that Kong has the newest revision, except for the `refused` configurations.
///
/// # Errors
/// `SUPERSEDED` when the answer is for another grant, a newer revision exists, or the comparison left out plugins that
/// it would not leave out now.
pub(super) fn conclude(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    answer: Grant,
    refused: BTreeMap<String, Failure>,
    except: &BTreeSet<String>,
) -> Result<Vec<Event>, Rejection> {
    let superseded = || outdated(format!("group {group} waits for another answer"));
    let record = state.groups.get(group).ok_or_else(superseded)?;
    let is_current =
        record.configs.is_current_grant(answer) || Mutant::ConfigAnswerUnchecked.is_planted();
    if !is_current || suspended(state, record) != *except {
        return Err(superseded());
    }

    let configs = &mut state.groups.get_mut(group).ok_or_else(superseded)?.configs;
    let newest = configs
        .revisions
        .last_mut()
        .filter(|r| r.applied.is_none())
        .ok_or_else(superseded)?;
    let revision = newest.number;
    let count = refused.len();
    newest.applied = Some(refused);
    if let Some(watch) = &mut newest.watch {
        watch.written_at = Some(at.proposed_at);
    }
    if let Some((_, grant)) = &mut configs.applier {
        // A new grant revokes the task that writes, so what others change from now on stays.
        *grant = at.grant();
    }
    state.generation = at.index;
    Ok(vec![Event::ConfigsApplied {
        group: group.clone(),
        revision,
        refused: count,
    }])
}

/// Records the outcome of the newest revision's watch. A second outcome is accepted only to say that
/// the undo has failed.
///
/// # Errors
/// `SUPERSEDED` when a newer revision exists, or the watch has its final outcome.
pub(super) fn conclude_watch(
    state: &mut ClusterState,
    group: &GroupName,
    revision: u32,
    outcome: WatchOutcome,
) -> Result<Vec<Event>, Rejection> {
    let is_open = |newest: &&mut ConfigRevision| {
        let has_undo_failed = newest.undo_due().is_some() && outcome.undo_failure.is_some();
        newest.number == revision
            && newest.applied.is_some()
            && (newest.outcome().is_none() || has_undo_failed)
    };
    let newest = state
        .groups
        .get_mut(group)
        .and_then(|g| g.configs.revisions.last_mut())
        .filter(is_open);
    let Some(watch) = newest.and_then(|newest| newest.watch.as_mut()) else {
        return Err(outdated(format!(
            "revision {revision} of group {group} is not being watched"
        )));
    };
    watch.outcome = Some(outcome);
    Ok(vec![Event::ConfigsWatched {
        group: group.clone(),
        revision,
    }])
}

/// Records that `node` has restored configurations which others had changed.
///
/// # Errors
/// `SUPERSEDED` when the answer is for another grant or is recorded already.
pub(super) fn record_healed(
    state: &mut ClusterState,
    group: &GroupName,
    node: NodeId,
    answer: Grant,
    at: Timestamp,
) -> Result<Vec<Event>, Rejection> {
    let configs = state.groups.get_mut(group).map(|g| &mut g.configs);
    let Some(configs) = configs
        .filter(|configs| configs.is_current_grant(answer) && !configs.is_heal_recorded(&node, at))
    else {
        return Err(outdated(format!("group {group} waits for another answer")));
    };
    configs.healed.insert(node.clone(), at);
    Ok(vec![Event::ConfigsHealed {
        group: group.clone(),
        node,
    }])
}
