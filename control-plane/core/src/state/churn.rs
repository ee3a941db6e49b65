//! Keeps operations meaningful while ephemeral nodes come and go.
//!
//! A node that has gone proves nothing: the new release may have killed it. So its entries leave the open steps, a wave that
//! becomes empty gets another node, and an install passes no barrier on the word of nodes that no longer exist.

use std::sync::Arc;

use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::operation_id::OperationId;

use super::command::LogStamp;
use super::maintenance;
use super::model::{ClusterState, Node};
use super::operation::{
    Excuse, NodeStep, Operation, OperationKind, Phase, Step, StepKind, Verdict,
};
pub use super::stored::churn::{Churn, Departure};

/// Takes the node out of the operations of its group. Does nothing for an unknown node.
pub(super) fn depart(state: &mut ClusterState, at: LogStamp, node: &NodeId, cause: Departure) {
    let Some(group) = state.nodes.get(node).map(|record| &record.group) else {
        return;
    };
    for operation in state
        .operations
        .values_mut()
        .filter(|o| !o.phase.has_ended() && o.group == *group)
    {
        let wave = operation
            .current()
            .filter(|step| step.kind == StepKind::Enable);
        let entry = wave
            .and_then(|wave| wave.nodes.get(node))
            .filter(|entry| entry.grant.is_some());
        let is_suspect = |entry: &Arc<NodeStep>| {
            cause != Departure::Stopped || matches!(entry.verdict, Some(Verdict::Failed(_)))
        };
        let has_vanished = operation.phase == Phase::Progressing && entry.is_some_and(is_suspect);

        maintenance::release(operation, at, node, |_| true);
        operation.interventions.excused.remove(node);

        let is_named = operation
            .steps
            .iter()
            .any(|step| step.nodes.contains_key(node));
        let churn = operation.churn.get_or_insert_default();
        churn.departed.extend(is_named.then(|| node.clone()));
        churn
            .vanished
            .extend(has_vanished.then(|| (operation.cursor, node.clone())));
    }
}

/// Tells the operations of its group that the ephemeral node is there.
pub(super) fn welcome(state: &mut ClusterState, node: &NodeId) {
    let Some(group) = state.nodes.get(node).map(|record| &record.group) else {
        return;
    };
    for operation in state
        .operations
        .values_mut()
        .filter(|o| !o.phase.has_ended() && o.group == *group)
    {
        operation
            .churn
            .get_or_insert_default()
            .departed
            .remove(node);
    }
}

/// Gives nodes to the installs whose current step has lost all of its own. Follows every command, because steps become
/// current and lose nodes in many ways.
///
/// The waves of a removal stay as they are: their order protects the final scan, which needs a live node anyway.
pub(super) fn refill(state: &mut ClusterState, at: LogStamp) {
    let plugins = state
        .groups
        .values()
        .flat_map(|group| group.plugins.values());
    for id in plugins.filter_map(|plugin| plugin.operation.as_ref()) {
        let Some(operation) = state.operations.get_mut(id).filter(|o| has_empty_step(o)) else {
            continue;
        };
        let Some((current, later)) = operation.steps[operation.cursor..].split_first_mut() else {
            continue;
        };
        let mut waves = later
            .iter_mut()
            .filter(|step| step.kind == StepKind::Enable);

        if current.kind != StepKind::Enable {
            let open = waves.flat_map(|wave| {
                wave.nodes
                    .iter()
                    .filter(|(_, entry)| entry.verdict.is_none())
            });
            current
                .nodes
                .extend(open.map(|(node, entry)| (node.clone(), entry.clone())));
            continue;
        }

        let next = waves.find_map(|wave| {
            let next = wave.open_nodes().next()?.0.clone();
            wave.nodes.remove_entry(&next)
        });
        if let Some((node, entry)) = next {
            current.nodes.insert(node, entry);
            // An approval was for the nodes that have gone.
            operation.interventions.promoted = None;
            // The first wave has another preflight.
            state.generation = at.index;
        }
    }
}

/// Whether the operation is an install among ephemeral nodes, and its current step has no node but excused ones.
fn has_empty_step(operation: &Operation) -> bool {
    let installs = |step: &Step| {
        matches!(
            step.kind,
            StepKind::Stage | StepKind::Preflight | StepKind::Enable
        )
    };
    let is_empty = |step: &Step| {
        step.entries()
            .all(|(_, entry)| entry.verdict == Some(Verdict::Excused))
    };
    operation.churn.is_some()
        && operation
            .current()
            .is_some_and(|step| installs(step) && is_empty(step))
        && !Mutant::EmptyWavePasses.is_planted()
}

/// Whether the current step has no node, and no node of an earlier wave is left to show that the release runs.
pub(crate) fn lacks_nodes(state: &ClusterState, operation: &Operation) -> bool {
    let runs_it =
        |(node, record): (&NodeId, &Node)| is_verified(operation, StepKind::Enable, node, record);
    has_empty_step(operation) && !state.staying_in(&operation.group).any(runs_it)
}

/// Whether the node was verified in a step of this kind since it arrived.
fn is_verified(operation: &Operation, kind: StepKind, node: &NodeId, record: &Node) -> bool {
    let mut entries = operation
        .steps
        .iter()
        .filter(|s| s.kind == kind)
        .filter_map(|s| s.nodes.get(node));
    entries
        .any(|entry| entry.verdict == Some(Verdict::Verified) && entry.grant > Some(record.since))
}

/// Names the silent nodes that an operation which succeeds has not reached. It excuses those that may still serve.
pub(super) fn excuse_silent(state: &mut ClusterState, at: LogStamp, id: &OperationId) {
    let Some(operation) = state.operations.get_mut(id) else {
        return;
    };
    let last = if operation.kind == OperationKind::Remove {
        StepKind::Purge
    } else {
        StepKind::Enable
    };

    for (node, record) in &state.nodes {
        let Some(since) = record
            .silent_since()
            .filter(|_| record.group == operation.group)
        else {
            continue;
        };
        let is_missed =
            operation.target.includes(node) && !is_verified(operation, last, node, record);
        if !is_missed || Mutant::SilentNodeUnnamed.is_planted() {
            continue;
        }
        if record
            .ephemeral
            .as_ref()
            .is_some_and(|ephemeral| ephemeral.is_absent)
        {
            operation
                .churn
                .get_or_insert_default()
                .absent
                .insert(node.clone());
            continue;
        }

        let reason = format!("silent since {since}; its Kong may still run");
        operation.interventions.excused.insert(
            node.clone(),
            Excuse {
                reason,
                at: at.proposed_at,
            },
        );
        operation
            .churn
            .get_or_insert_default()
            .departed
            .remove(node);
        if let Some(step) = operation.steps.iter_mut().rfind(|step| step.kind == last) {
            step.nodes.insert(node.clone(), Arc::default());
            step.excuse(node, at.proposed_at);
        }
    }
}
