//! Adjusts running operations when *ephemeral* nodes, such as pods, come and go.
//!
//! The new release may be what killed a node, so a node that has gone must not count as evidence
//! that the release works. Therefore
//!
//! - it leaves the steps that are not over,
//! - it counts against the release (`vanished`) if it ended unexpectedly after it was told to load
//!   it,
//! - a wave that becomes empty takes a node from a later wave, and
//! - no step of an install ends on the reports of nodes that no longer exist.
//!
//! A step has an entry for each of its nodes. That gets a `grant` when the node is told to act, and
//! then a [`NodeVerdict`].
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::sync::Arc;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;

use super::command::LogStamp;
use super::maintenance;
use super::model::{ClusterState, Node};
use super::operation::{
    Excuse, NodeVerdict, Operation, OperationKind, OperationStep, Phase, StepKind,
};
pub use super::stored::churn::{Churn, Departure};

/// Takes a node that has ended, was replaced or has fallen silent out of its group's operations.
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

        // Remove even a verified entry: a node that has gone is no evidence for the release.
        maintenance::remove_from_open_steps(operation, at, node, |_any_entry| true);
        // An excuse would keep the node out of the steps if it returns.
        operation.interventions.excused.remove(node);

        // Finished steps keep their entries. `departed` marks those whose node has gone.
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
    let was_told_to_load = entry.grant.is_some();
    if operation.phase != Phase::Progressing || !was_told_to_load {
        return false;
    }
    let has_failed = matches!(entry.verdict, Some(NodeVerdict::Failed(_)));
    has_failed || cause != Departure::Stopped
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
        // Even an empty `churn` marks the operation as one with ephemeral nodes.
        let churn = operation.churn.get_or_insert_default();
        churn.departed.remove(node);
    }
}

/// Refills the current step of each install that has lost all nodes of that step. `apply` calls
/// this after every command, because many commands can empty a step or make an empty one current.
///
/// Removals are not refilled. Their final scan for plugin configurations relies on the order of the
/// waves, and that scan needs a live node anyway.
pub(super) fn refill_empty_steps(state: &mut ClusterState, at: LogStamp) {
    let plugins = state
        .groups
        .values()
        .flat_map(|group| group.plugins.values());
    for id in plugins.filter_map(|plugin| plugin.operation.as_ref()) {
        if let Some(operation) = state.operations.get_mut(id)
            && needs_refill(operation)
        {
            let have_waves_changed = refill_current_step(operation);
            if have_waves_changed {
                // A node's desired state depends on its wave, because the first wave tests the
                // release more thoroughly. A new generation marks the desired states as changed.
                state.generation = at.index;
            }
        }
    }
}

/// Fills the current step with nodes of later waves. Returns whether a node moved to another wave.
fn refill_current_step(operation: &mut Operation) -> bool {
    let [current, later @ ..] = &mut operation.steps[operation.cursor..] else {
        return false;
    };
    let is_wave = current.kind == StepKind::Enable;
    if !is_wave {
        // The steps before the first wave fetch and test the release, which all nodes must do.
        copy_waiting_nodes(later, current);
        return false;
    }

    let has_moved = move_one_waiting_node(later, current);
    if has_moved {
        // If a person has approved this wave, that was for the nodes that have gone.
        operation.interventions.promoted = None;
    }
    has_moved
}

/// Adds to `step` all nodes that wait in the waves of `later_steps`. They stay in those waves too.
fn copy_waiting_nodes(later_steps: &[OperationStep], step: &mut OperationStep) {
    for wave in later_steps
        .iter()
        .filter(|later| later.kind == StepKind::Enable)
    {
        for (node, entry) in &wave.nodes {
            if entry.verdict.is_none() {
                step.nodes.insert(node.clone(), entry.clone());
            }
        }
    }
}

/// Moves the first node that waits in a wave of `later_steps` into `empty_wave`. Returns whether
/// there was such a node.
fn move_one_waiting_node(
    later_steps: &mut [OperationStep],
    empty_wave: &mut OperationStep,
) -> bool {
    for wave in later_steps
        .iter_mut()
        .filter(|later| later.kind == StepKind::Enable)
    {
        let waiting_node = wave.open_nodes().next().map(|(node, _)| node.clone());
        if let Some(node) = waiting_node
            && let Some(entry) = wave.nodes.remove(&node)
        {
            empty_wave.nodes.insert(node, entry);
            return true;
        }
    }
    false
}

/// Whether the operation is an install among ephemeral nodes, and its current step has no node but
/// excused ones.
fn needs_refill(operation: &Operation) -> bool {
    if !operation.has_ephemeral_nodes() {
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
        && entries.all(|(_, entry)| entry.verdict == Some(NodeVerdict::Excused))
        && !Mutant::EmptyWavePasses.is_planted()
}

/// Whether the current step has no node, and no node of an earlier wave is left to show that the
/// release runs. Nodes that are leaving the cluster do not count.
pub fn has_run_out_of_nodes(state: &ClusterState, operation: &Operation) -> bool {
    needs_refill(operation)
        && !state
            .staying_nodes_of(&operation.group)
            .any(|(node, record)| is_verified(operation, StepKind::Enable, node, record))
}

/// Whether the node was verified in a step of this kind since it arrived. An entry's `grant` and
/// the node's `since` are both log positions, so they show which came first.
fn is_verified(operation: &Operation, kind: StepKind, node: &NodeId, record: &Node) -> bool {
    operation
        .steps_of(kind)
        .filter_map(|step| step.nodes.get(node))
        .filter(|entry| entry.verdict == Some(NodeVerdict::Verified))
        .filter_map(|entry| entry.grant)
        .any(|grant| grant > record.since)
}

/// Records in a successful operation the ephemeral nodes that it missed because their agents had
/// stopped reporting.
///
/// If the Kong of such a node may still serve, the node is excused, which makes the result partial.
/// If it has probably ended, the operation only lists the node.
pub(super) fn excuse_silent(state: &mut ClusterState, at: LogStamp, id: &OperationId) {
    let Some(operation) = state.operations.get_mut(id) else {
        return;
    };
    // A node is done once it has deleted the files (`Purge`), or has loaded the release (`Enable`).
    let last_step_kind = match operation.kind {
        OperationKind::Remove => StepKind::Purge,
        OperationKind::Install | OperationKind::Upgrade => StepKind::Enable,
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
            // Its silence counted as a departure. Take that back, because its Kong may still serve.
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
