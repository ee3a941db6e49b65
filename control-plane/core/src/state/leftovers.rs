//! Leftovers: plugins that an operation removed from the group, but not from a node that was excused or is leaving.
//!
//! A removed plugin is in no spec any more, and agents do not touch plugins that no spec names. So the group remembers
//! these nodes until their agents prove that nothing of the plugin is left.
//!
//! Until then, a person can still configure the plugin through such a node. That breaks the nodes without the plugin,
//! so two nodes keep searching Kong's configuration for it.

use std::collections::BTreeSet;

use kctl_shared::name::{GroupName, NodeId, PluginName};
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{EntityReport, EntityTask, Grant};

use super::command::{Event, LogStamp, Rejection};
use super::model::{ClusterState, Group};
use super::operation::{Operation, Step, StepKind, Verdict};
use super::rejections::outdated;

/// Remembers leftovers after `operation` removed its plugin from the group. `leaving`: nodes that were not waited for.
pub(super) fn keep(group: &mut Group, at: LogStamp, operation: &Operation, leaving: Vec<NodeId>) {
    let unstaged = operation
        .steps
        .iter()
        .filter(|step| step.kind == StepKind::Unstage)
        .flat_map(Step::entries);
    let staged = unstaged
        .filter(|(_, entry)| entry.verdict == Some(Verdict::Excused))
        .map(|(node, _)| node);
    let excused = operation.interventions.excused.keys().chain(staged);
    let excused = excused
        .filter(|node| !operation.has_departed(node))
        .cloned();
    // A node that arrived meanwhile may have failed to drop the plugin while it was in use. The new grant lets it try again.
    let former = group
        .leftovers
        .get(&operation.plugin)
        .filter(|_| operation.churn.is_some());
    let former = former.into_iter().flat_map(|nodes| nodes.keys().cloned());
    let nodes: Vec<_> = excused
        .chain(leaving)
        .chain(former)
        .map(|node| (node, at.grant()))
        .collect();
    if !nodes.is_empty() {
        group
            .leftovers
            .entry(operation.plugin.clone())
            .or_default()
            .extend(nodes);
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
const WATCHERS: usize = 2;

/// The search task of `node`, if it is one of the first [`WATCHERS`] nodes with an Admin API. Excused nodes come last.
pub(crate) fn watch(
    state: &ClusterState,
    name: &GroupName,
    group: &Group,
    node: &NodeId,
) -> Option<EntityTask> {
    let gone = group
        .leftovers
        .iter()
        .find(|(plugin, _)| !group.plugins.contains_key(*plugin));
    let (plugin, excused) = gone?;
    let able = |left: bool| {
        let able = state
            .staying_in(name)
            .filter(|(_, n)| n.facts.has_admin_api)
            .map(|(id, _)| id);
        able.filter(move |id| excused.contains_key(*id) == left)
    };
    // This runs for every node of the group, so it stops at the last watcher.
    able(false)
        .chain(able(true))
        .take(WATCHERS)
        .find(|id| *id == node)?;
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
pub(crate) fn referring<'a>(
    group: &'a Group,
    report: &EntityReport,
) -> Option<(&'a PluginName, usize)> {
    let (plugin, excused) = group.leftovers.get_key_value(report.plugin.as_ref()?)?;
    let answers =
        excused.values().any(|grant| *grant == report.grant) && !report.entities.is_empty();
    (answers && !group.plugins.contains_key(plugin)).then_some((plugin, report.entities.len()))
}

pub(super) fn forget(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    plugin: &PluginName,
    node: &NodeId,
    answer: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    let left = state
        .groups
        .get_mut(group)
        .and_then(|g| g.leftovers.get_mut(plugin));
    let is_answered = |grant: &Grant| answer.is_none_or(|answer| answer == *grant);
    let Some(nodes) = left.filter(|nodes| nodes.get(node).is_some_and(is_answered)) else {
        return Err(outdated(format!(
            "{plugin} is not a leftover on node {node}"
        )));
    };
    nodes.remove(node);
    let empty = nodes.is_empty();
    if let Some(group) = state.groups.get_mut(group).filter(|_| empty) {
        group.leftovers.remove(plugin);
    }
    state.generation = at.index;
    Ok(vec![Event::LeftoverForgotten {
        node: node.clone(),
        plugin: plugin.to_string(),
    }])
}
