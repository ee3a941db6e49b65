//! Leftovers: plugins that an operation removed from the group, but not from every node, because it
//! skipped or excused some.
//!
//! An agent touches only the plugins in its node's desired state (*spec*), and a removed plugin
//! would drop out of that. So the group remembers these nodes until their agents prove that nothing
//! of the plugin is left.
//!
//! Until then, a person can still configure the plugin through such a node. That breaks the nodes
//! without the plugin, so two nodes keep searching Kong's configuration for it.
//!
//! `Group::leftovers` maps each such plugin to its nodes, each with a *grant*: the log position
//! that tells the node's agent to remove the plugin, and that its report must quote.

use std::collections::BTreeSet;

use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::{EntityReport, EntityTask, Grant};

use super::command::{Event, LogStamp, Rejection};
use super::model::{ClusterState, Group};
use super::operation::{NodeVerdict, Operation, OperationStep, StepKind};
use super::rejections::superseded;

/// Records which nodes may still have the plugin that `operation` has just taken out of the group.
/// No step has waited for the `skipped_nodes`: they are being decommissioned, or are containers
/// that have stopped reporting.
pub(super) fn record(
    group: &mut Group,
    at: LogStamp,
    operation: &Operation,
    skipped_nodes: Vec<NodeId>,
) {
    let mut nodes = skipped_nodes;
    nodes.extend(find_uncleaned_nodes(operation));

    // Renew the grants of earlier leftovers, so that their agents retry. An ephemeral node, such as
    // a container, may have failed to remove the plugin while Kong still had configurations of it.
    if operation.has_ephemeral_nodes()
        && let Some(earlier_leftovers) = group.leftovers.get(&operation.plugin)
    {
        nodes.extend(earlier_leftovers.keys().cloned());
    }

    if !nodes.is_empty() {
        let leftovers = group.leftovers.entry(operation.plugin.clone()).or_default();
        leftovers.extend(nodes.into_iter().map(|node| (node, at.grant())));
    }
}

/// Finds the nodes that took part in the operation, and may still have the plugin's files.
fn find_uncleaned_nodes(operation: &Operation) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = operation.interventions.excused.keys().cloned().collect();

    // The leader may end a rollback before a node has deleted its files (`Unstage`). That excuse is
    // only a verdict in the step, and is missing from `interventions`.
    for (node, entry) in operation
        .steps_of(StepKind::Unstage)
        .flat_map(OperationStep::entries)
    {
        if entry.verdict == Some(NodeVerdict::Excused) {
            nodes.push(node.clone());
        }
    }

    // An aborted rehearsal ends at once, so the node that fetched its files (`Stage`) may have
    // them.
    let has_unfinished_steps = operation.current_step().is_some();
    if operation.policy.rehearsal_only && has_unfinished_steps {
        nodes.extend(operation.dispatched_nodes(&[StepKind::Stage]));
    }

    // A container that no longer exists has no files to remove.
    nodes.retain(|node| !operation.has_departed(node));
    nodes
}

/// Forgets the plugin's leftovers on the nodes where `operation` has just installed it again.
pub(super) fn supersede(group: &mut Group, operation: &Operation) {
    if let Some(nodes) = group.leftovers.get_mut(&operation.plugin) {
        nodes.retain(|node, _| !operation.target.includes(node));
        if nodes.is_empty() {
            group.leftovers.remove(&operation.plugin);
        }
    }
}

/// How many nodes search for leftover configurations, so that one of them may be away.
const SCANNERS: usize = 2;

/// The task to search Kong for configurations of a leftover plugin, if `node` should do that.
///
/// The first [`SCANNERS`] nodes with an Admin API get the task. Nodes that have the leftover
/// themselves are chosen last.
pub(crate) fn scan_task(
    state: &ClusterState,
    group_name: &GroupName,
    group: &Group,
    node: &NodeId,
) -> Option<EntityTask> {
    // A node has only one task, so take the first leftover that the group has not installed again.
    let (plugin, leftover_nodes) = group
        .leftovers
        .iter()
        .find(|(plugin, _)| !group.plugins.contains_key(*plugin))?;

    let admin_nodes = || {
        state
            .staying_nodes_of(group_name)
            .filter(|(_, record)| record.facts.has_admin_api)
            .map(|(id, _)| id)
    };
    let preferred = admin_nodes().filter(|id| !leftover_nodes.contains_key(*id));
    let fallback = admin_nodes().filter(|id| leftover_nodes.contains_key(*id));
    // This runs for every node of the group, so it must not walk further than the last scanner.
    let mut scanners = preferred.chain(fallback).take(SCANNERS);
    if !scanners.any(|id| id == node) {
        return None;
    }

    // The report quotes the grant, which lets `count_references` ignore outdated scans.
    let newest_grant = leftover_nodes.values().copied().max()?;
    Some(EntityTask {
        grant: newest_grant,
        // The task belongs to no operation.
        operation: OperationId::default(),
        plugin: plugin.clone(),
        delete: BTreeSet::new(),
        attach: BTreeSet::new(),
        scan_only: true,
    })
}

/// The leftover plugin that `report` is about, and how many configurations of it the scan found.
/// Returns `None` if it found none, if the report is outdated, or if the group has the plugin
/// again.
pub fn count_references<'a>(
    group: &'a Group,
    report: &EntityReport,
) -> Option<(&'a PluginName, usize)> {
    let (plugin, leftover_nodes) = group.leftovers.get_key_value(report.plugin.as_ref()?)?;
    let is_current = leftover_nodes.values().any(|grant| *grant == report.grant);
    if !is_current || report.entities.is_empty() || group.plugins.contains_key(plugin) {
        return None;
    }
    Some((plugin, report.entities.len()))
}

/// Forgets a leftover that its node has removed.
///
/// For an ephemeral node, `reported_grant` is the grant that its report quoted. That must still be
/// the leftover's grant, or the report came from a former node of the same name.
pub(super) fn forget(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    plugin: &PluginName,
    node: &NodeId,
    reported_grant: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    let not_a_leftover = || superseded(format!("{plugin} is not a leftover on node {node}"));
    let group = state.groups.get_mut(group).ok_or_else(not_a_leftover)?;
    let nodes = group.leftovers.get_mut(plugin).ok_or_else(not_a_leftover)?;
    let grant = *nodes.get(node).ok_or_else(not_a_leftover)?;
    if reported_grant.is_some_and(|reported| reported != grant) {
        return Err(not_a_leftover());
    }

    nodes.remove(node);
    if nodes.is_empty() {
        group.leftovers.remove(plugin);
    }
    // The plugin leaves the node's spec.
    state.mark_specs_changed(at);
    Ok(vec![Event::LeftoverForgotten {
        node: node.clone(),
        plugin: plugin.to_string(),
    }])
}
