//! Adjusts running operations when *ephemeral* nodes, such as pods, come and go (*churn*).
//!
//! A node that has gone proves nothing: the new release may have killed it. So
//!
//! - its entries leave the open steps,
//! - it counts as *vanished* if it ended unexpectedly after it was told to load the release,
//! - a wave that becomes empty takes a node from a later wave, and
//! - an install passes no barrier on the reports of nodes that no longer exist.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::sync::Arc;

use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::operation_id::OperationId;

use super::command::LogStamp;
use super::maintenance;
use super::model::{ClusterState, Node};
use super::operation::{Excuse, Operation, OperationKind, Phase, StepKind, Verdict};
pub use super::stored::churn::{Churn, Departure};

/// Takes the node out of the operations of its group. Does nothing for an unknown node.
pub(super) fn record_departure(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
    cause: Departure,
) {
    let Some(group) = state.nodes.get(node).map(|record| &record.group) else {
        return;
    };
    for operation in state
        .operations
        .values_mut()
        .filter(|operation| !operation.phase.has_ended() && operation.group == *group)
    {
        // Decide this first, while the step still has the node's entry.
        let has_vanished = is_departure_suspicious(operation, node, cause);

        maintenance::remove_from_open_steps(operation, at, node, |_| true);
        operation.interventions.excused.remove(node);

        // Only finished steps can still name the node now.
        let is_in_finished_step = operation.is_in_any_step(node);
        let churn = operation.churn.get_or_insert_default();
        if is_in_finished_step {
            churn.departed.insert(node.clone());
        }
        if has_vanished {
            churn.vanished.push((operation.cursor, node.clone()));
        }
    }
}

/// Whether the release may be why the node has gone: the current wave dispatched it, and it has
/// failed or was not stopped on purpose.
fn is_departure_suspicious(operation: &Operation, node: &NodeId, cause: Departure) -> bool {
    let wave = operation
        .current_step()
        .filter(|step| step.kind == StepKind::Enable);
    let Some(entry) = wave.and_then(|wave| wave.nodes.get(node)) else {
        return false;
    };
    let has_failed = matches!(entry.verdict, Some(Verdict::Failed(_)));
    operation.phase == Phase::Progressing
        && entry.grant.is_some()
        && (cause != Departure::Stopped || has_failed)
}

/// Notes in the operations of its group that an ephemeral node has arrived or returned.
pub(super) fn record_arrival(state: &mut ClusterState, node: &NodeId) {
    let Some(group) = state.nodes.get(node).map(|record| &record.group) else {
        return;
    };
    for operation in state
        .operations
        .values_mut()
        .filter(|operation| !operation.phase.has_ended() && operation.group == *group)
    {
        operation
            .churn
            .get_or_insert_default()
            .departed
            .remove(node);
    }
}

/// Gives nodes to the installs whose current step has lost all of its own. Follows every command,
/// because steps become current and lose nodes in many ways.
///
/// The waves of a removal stay as they are: their order protects the final scan, which needs a live
/// node anyway.
pub(super) fn refill_empty_steps(state: &mut ClusterState, at: LogStamp) {
    let plugins = state
        .groups
        .values()
        .flat_map(|group| group.plugins.values());
    for id in plugins.filter_map(|plugin| plugin.operation.as_ref()) {
        let Some(operation) = state
            .operations
            .get_mut(id)
            .filter(|operation| has_empty_step(operation))
        else {
            continue;
        };
        let Some((current, later)) = operation.steps[operation.cursor..].split_first_mut() else {
            continue;
        };
        let mut waves = later
            .iter_mut()
            .filter(|step| step.kind == StepKind::Enable);

        // Staging and the preflight are for all nodes, so they get every node that still waits for
        // a wave.
        if current.kind != StepKind::Enable {
            let open_entries = waves.flat_map(|wave| {
                wave.nodes
                    .iter()
                    .filter(|(_, entry)| entry.verdict.is_none())
            });
            current
                .nodes
                .extend(open_entries.map(|(node, entry)| (node.clone(), entry.clone())));
            continue;
        }

        // A wave takes one node away from a later wave.
        let next = waves.find_map(|wave| {
            let (node, _) = wave.open_nodes().next()?;
            let node = node.clone();
            wave.nodes.remove_entry(&node)
        });
        if let Some((node, entry)) = next {
            current.nodes.insert(node, entry);
            // An approval was for the nodes that have gone.
            operation.interventions.promoted = None;
            // The nodes of the first wave have another kind of preflight, so this node's spec may
            // change.
            state.generation = at.index;
        }
    }
}

/// Whether the operation is an install among ephemeral nodes, and its current step has no node but
/// excused ones.
fn has_empty_step(operation: &Operation) -> bool {
    if operation.churn.is_none() {
        return false;
    }
    let Some(step) = operation.current_step() else {
        return false;
    };
    let is_install_step = matches!(
        step.kind,
        StepKind::Stage | StepKind::Preflight | StepKind::Enable
    );
    let mut entries = step.entries();
    is_install_step
        && entries.all(|(_, entry)| entry.verdict == Some(Verdict::Excused))
        && !Mutant::EmptyWavePasses.is_planted()
}

/// Whether the current step has no node, and no node of an earlier wave is left to show that the
/// release runs.
pub(crate) fn has_run_out_of_nodes(state: &ClusterState, operation: &Operation) -> bool {
    has_empty_step(operation)
        && !state
            .staying_nodes_of(&operation.group)
            .any(|(node, record)| is_verified(operation, StepKind::Enable, node, record))
}

/// Whether the node was verified in a step of this kind since it arrived.
fn is_verified(operation: &Operation, kind: StepKind, node: &NodeId, record: &Node) -> bool {
    operation
        .steps_of(kind)
        .filter_map(|step| step.nodes.get(node))
        .any(|entry| entry.verdict == Some(Verdict::Verified) && entry.grant > Some(record.since))
}

/// Records the silent nodes that a successful operation has not reached. A node that may still
/// serve is excused, which makes the result partial. An *absent* one, which has probably ended, is
/// only named.
pub(super) fn excuse_silent(state: &mut ClusterState, at: LogStamp, id: &OperationId) {
    let Some(operation) = state.operations.get_mut(id) else {
        return;
    };
    let last_step_kind = if operation.kind == OperationKind::Remove {
        StepKind::Purge
    } else {
        StepKind::Enable
    };

    for (node, record) in &state.nodes {
        if record.group != operation.group {
            continue;
        }
        let Some(since) = record.silent_since() else {
            continue;
        };
        let is_missed = operation.target.includes(node)
            && !is_verified(operation, last_step_kind, node, record);
        if !is_missed || Mutant::SilentNodeUnnamed.is_planted() {
            continue;
        }

        let is_absent = record
            .ephemeral
            .as_ref()
            .is_some_and(|ephemeral| ephemeral.is_absent);
        let churn = operation.churn.get_or_insert_default();
        if is_absent {
            churn.absent.insert(node.clone());
        } else {
            churn.departed.remove(node);
            let excuse = Excuse {
                reason: format!("silent since {since}; its Kong may still run"),
                at: at.proposed_at,
            };
            record_excuse(operation, last_step_kind, node, excuse);
        }
    }
}

/// Excuses a node that left the steps when it fell silent. It gets an entry in the last step of
/// `kind` again, because the entries decide whether the result is partial.
fn record_excuse(operation: &mut Operation, kind: StepKind, node: &NodeId, excuse: Excuse) {
    if let Some(step) = operation.steps.iter_mut().rfind(|step| step.kind == kind) {
        step.nodes.insert(node.clone(), Arc::default());
        step.excuse(node, excuse.at);
    }
    operation.interventions.excused.insert(node.clone(), excuse);
}
