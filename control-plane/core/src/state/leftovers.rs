//! Leftovers: plugins that an operation removed from the group, but not from a node that was
//! excused or is leaving.
//!
//! A removed plugin is in no spec any more, and agents do not touch plugins that no spec names. So
//! the group remembers these nodes until their agents prove that nothing of the plugin is left.
//!
//! Until then, a person can still configure the plugin through such a node. That breaks the nodes
//! without the plugin, so two nodes keep searching Kong's configuration for it.
//!
//! `Group::leftovers` maps each such plugin to its nodes, each with a *grant*: the log position
//! that tells the node's agent to remove the plugin, and that its report must quote.

use std::collections::BTreeSet;

use kctl_shared::name::{GroupName, NodeId, PluginName};
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{EntityReport, EntityTask, Grant};

use super::command::{Event, LogStamp, Rejection};
use super::model::{ClusterState, Group};
use super::operation::{Operation, Step, StepKind, Verdict};
use super::rejections::outdated;

/// Remembers leftovers after `operation` removed its plugin from the group. `leaving`: nodes that
/// were not waited for.
pub(super) fn record(group: &mut Group, at: LogStamp, operation: &Operation, leaving: Vec<NodeId>) {
    let mut nodes = leaving;

    // A rollback may also go on without a node that has not deleted its files, and records no
    // excuse then.
    let nodes_with_files = operation
        .steps_of(StepKind::Unstage)
        .flat_map(Step::entries)
        .filter(|(_, entry)| entry.verdict == Some(Verdict::Excused))
        .map(|(node, _)| node);
    let excused_nodes = operation
        .interventions
        .excused
        .keys()
        .chain(nodes_with_files);
    nodes.extend(
        excused_nodes
            .filter(|node| !operation.has_departed(node))
            .cloned(),
    );

    // A node that arrived meanwhile may have failed to drop the plugin while it was in use. The new
    // grant lets it try again.
    if operation.churn.is_some()
        && let Some(known) = group.leftovers.get(&operation.plugin)
    {
        nodes.extend(known.keys().cloned());
    }

    if !nodes.is_empty() {
        let leftovers = group.leftovers.entry(operation.plugin.clone()).or_default();
        leftovers.extend(nodes.into_iter().map(|node| (node, at.grant())));
    }
}

/// Drops leftovers of the plugin on the targets of `operation`, whose result replaces them.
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

/// The search task of `node`, if it is one of the first [`SCANNERS`] nodes with an Admin API.
/// Excused nodes come last.
pub(crate) fn scan_task(
    state: &ClusterState,
    name: &GroupName,
    group: &Group,
    node: &NodeId,
) -> Option<EntityTask> {
    // A node has only one task, so take the first leftover that the group has not installed again.
    let (plugin, excused) = group
        .leftovers
        .iter()
        .find(|(plugin, _)| !group.plugins.contains_key(*plugin))?;

    let admin_nodes = || {
        state
            .staying_nodes_of(name)
            .filter(|(_, record)| record.facts.has_admin_api)
            .map(|(id, _)| id)
    };
    let preferred = admin_nodes().filter(|id| !excused.contains_key(*id));
    let fallback = admin_nodes().filter(|id| excused.contains_key(*id));
    // This runs for every node of the group, so it must not walk further than the last scanner.
    let mut scanners = preferred.chain(fallback).take(SCANNERS);
    if !scanners.any(|id| id == node) {
        return None;
    }

    Some(EntityTask {
        grant: excused.values().copied().max()?,
        operation: OperationId::default(),
        plugin: plugin.clone(),
        delete: BTreeSet::new(),
        attach: BTreeSet::new(),
        scan_only: true,
    })
}

/// How many of Kong's plugin configurations refer to a leftover plugin, according to `report`.
pub(crate) fn count_references<'a>(
    group: &'a Group,
    report: &EntityReport,
) -> Option<(&'a PluginName, usize)> {
    let (plugin, excused) = group.leftovers.get_key_value(report.plugin.as_ref()?)?;
    let is_current = excused.values().any(|grant| *grant == report.grant);
    if !is_current || report.entities.is_empty() || group.plugins.contains_key(plugin) {
        return None;
    }
    Some((plugin, report.entities.len()))
}

/// Forgets a leftover that its node has removed. If `answer` is given, it must be the leftover's
/// grant.
pub(super) fn forget(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    plugin: &PluginName,
    node: &NodeId,
    answer: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    let leftover_nodes = state
        .groups
        .get_mut(group)
        .and_then(|group| group.leftovers.get_mut(plugin));
    let is_answered = |grant: &Grant| answer.is_none_or(|answer| answer == *grant);
    let Some(nodes) = leftover_nodes.filter(|nodes| nodes.get(node).is_some_and(is_answered))
    else {
        return Err(outdated(format!(
            "{plugin} is not a leftover on node {node}"
        )));
    };

    nodes.remove(node);
    if nodes.is_empty()
        && let Some(group) = state.groups.get_mut(group)
    {
        group.leftovers.remove(plugin);
    }
    state.generation = at.index;
    Ok(vec![Event::LeftoverForgotten {
        node: node.clone(),
        plugin: plugin.to_string(),
    }])
}
