//! Records which node rehearses an upgrade, and what it found.
//!
//! A rehearsal compares the former and the new release in temporary Kongs. One node runs it in the
//! step `Preflight`. A command is rejected as `SUPERSEDED` if the state has changed since the
//! leader planned it.

use std::sync::Arc;

use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::rehearsal::RehearsalReport;

use super::command::{Event, LogStamp, Rejection};
use super::cursor::{operation_at_step, operation_mut, superseded_in};
use super::model::ClusterState;
use super::operation::{
    NodeVerdict, Operation, OperationStep, RehearsalState, RehearsingNode, StepKind,
};
use super::progress::{ensure_step_may_run, grant_step};

/// Makes `node` the rehearser, and lets it run its preflight. The rehearser is stored with its
/// grant, the log position of this decision, which its report must quote.
pub(super) fn assign(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    node: NodeId,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, step)?;
    let preflight = &operation.steps[step];
    if !unfinished_rehearsal(operation, step)?.needs_node(preflight) {
        return Err(superseded_in(id, "another node rehearses it"));
    }
    let is_on_hold = state.is_held(&node);
    if is_on_hold || !is_free_to_rehearse(preflight, &node) {
        return Err(superseded_in(id, format!("node {node} cannot rehearse it")));
    }
    ensure_step_may_run(state, operation, step)?;

    let operation = operation_mut(state, id)?;
    // Reset the node's entry. If it has passed its preflight already, the step must wait for it
    // again.
    operation.steps[step]
        .nodes
        .insert(node.clone(), Arc::default());
    operation.rehearsal = Some(RehearsalState::Running(RehearsingNode {
        node: node.clone(),
        grant: at.grant(),
    }));
    grant_step(state, at, id, step, vec![node])
}

/// Whether the node has not begun its preflight yet, or has passed it.
fn is_free_to_rehearse(preflight: &OperationStep, node: &NodeId) -> bool {
    let Some(entry) = preflight.nodes.get(node) else {
        return false;
    };
    match &entry.verdict {
        None => entry.grant.is_none(),
        Some(verdict) => *verdict == NodeVerdict::Verified,
    }
}

/// Stores the report. `rehearser` is `None` if the leader found no node that could rehearse.
pub(super) fn conclude(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    rehearser: Option<RehearsingNode>,
    report: RehearsalReport,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, step)?;
    let rehearsal = unfinished_rehearsal(operation, step)?;
    let is_current = match &rehearser {
        Some(rehearser) => rehearsal.rehearser() == Some(rehearser),
        None => rehearsal.needs_node(&operation.steps[step]),
    };
    if !is_current {
        return Err(superseded_in(id, "another node rehearses it"));
    }

    operation_mut(state, id)?.rehearsal = Some(RehearsalState::Finished { rehearser, report });
    // With `rehearser: None`, an earlier rehearser that dropped out loses the task in its spec.
    state.mark_specs_changed(at);
    Ok(vec![Event::RehearsalConcluded {
        operation: id.clone(),
    }])
}

fn unfinished_rehearsal(operation: &Operation, step: usize) -> Result<&RehearsalState, Rejection> {
    let is_preflight = operation.steps[step].kind == StepKind::Preflight;
    operation
        .rehearsal
        .as_ref()
        .filter(|rehearsal| is_preflight && rehearsal.report().is_none())
        .ok_or_else(|| superseded_in(&operation.id, "it waits for no rehearsal"))
}
