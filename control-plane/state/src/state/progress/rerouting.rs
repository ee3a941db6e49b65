//! Replaces the remaining steps of an operation, when the leader decides that it cannot go on as
//! planned. There are three cases:
//!
//! - An install or upgrade has failed, and rolls back.
//! - A removal starts over, because a configuration of its plugin has appeared in Kong again.
//! - An operation rolls back with the rest of its batch, or because a removal harms clients.
//!
//! The leader computed the new steps while the operation was at step `from`. The command is
//! rejected as `SUPERSEDED` if they no longer fit.

use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Failure;

use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::cursor::{operation_at_step, replace_remaining_steps, superseded_in};
use crate::state::model::ClusterState;
use crate::state::operation::{Operation, OperationKind, OperationStep, Phase};
use crate::state::rollback::{self, RollbackCause};
use crate::state::{batch, interning, maintenance, step_nodes};

/// Replaces the remaining steps: by those of a rollback, or by those of a removal that starts over.
pub(in crate::state) fn reroute(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    phase: Phase,
    error: Option<Failure>,
    mut steps: Vec<OperationStep>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, from)?;

    if phase == Phase::RollingBack
        && let Some(error) = &error
        && let Some(cause) = find_abort_like_cause(state, operation)
    {
        return rollback::roll_back(state, at, id, from, error.clone(), cause, steps);
    }

    if !can_continue_with(operation, phase, &steps) {
        return Err(superseded_in(id, "it cannot continue with these steps"));
    }
    if phase == Phase::RollingBack {
        batch::ensure_batch_can_roll_back(state, operation)?;
    }

    // The leader computed the steps from an earlier state. Fit them to the nodes that operations
    // include now: those that are neither being decommissioned, nor ephemeral and silent.
    let staying_nodes: Vec<_> = state
        .staying_nodes_of(&operation.group)
        .map(|(id, _)| id.clone())
        .collect();
    // In a removal, the nodes with an Admin API must unload the plugin first.
    step_nodes::put_admin_nodes_first(&mut steps, &state.nodes);
    // This only saves memory.
    interning::intern_steps(&state.nodes, &mut steps);
    let operation = state
        .operations
        .get_mut(id)
        .ok_or_else(|| superseded_in(id, "it is gone"))?;
    let first_new_step = replace_remaining_steps(operation, at, from, steps);
    if operation.kind == OperationKind::Remove {
        // A removal must also reach the nodes that joined after its steps were computed.
        for node in &staying_nodes {
            step_nodes::add_joining_node(operation, &state.nodes, node);
        }
    }
    operation.phase = phase;
    if error.is_some() {
        operation.error = error;
    }

    maintenance::drop_non_staying_nodes(state, id);
    state.mark_specs_changed(at);
    Ok(vec![Event::Rerouted {
        operation: id.to_owned(),
        step: first_new_step,
    }])
}

/// Whether the operation may replace its remaining steps by `steps`, and enter `new_phase`.
fn can_continue_with(operation: &Operation, new_phase: Phase, steps: &[OperationStep]) -> bool {
    if steps.is_empty() || steps.iter().any(OperationStep::is_over) {
        return false;
    }
    match (operation.kind, new_phase) {
        // A removal starts over, because a configuration of its plugin has appeared again.
        (OperationKind::Remove, Phase::Progressing) => {
            operation.phase != Phase::RollingBack && !operation.is_past_point_of_no_return()
        }
        (OperationKind::Install | OperationKind::Upgrade, Phase::RollingBack) => {
            // The undo of a removal ends with a step `Attach`, which re-creates the deleted
            // configurations. Once that has begun, the plugin that they need must stay.
            operation.phase == Phase::Progressing
                && !operation.has_begun_to_recreate_entities()
                && operation.is_valid_rollback(steps)
        }
        _ => false,
    }
}

/// Returns the cause if the rollback has to take the path of a person's abort. Only that path can
/// roll back a removal or a paused operation. There are two cases:
///
/// - Another operation of the same batch rolls back.
/// - The leader checks the traffic during a removal, and has found harm.
///
/// The cause sets how the operation ends after its rollback: as aborted or as failed. In a batch it
/// takes the cause of the other operation. A harmful removal ends as aborted.
fn find_abort_like_cause(state: &ClusterState, operation: &Operation) -> Option<RollbackCause> {
    if let Some(sibling) = batch::rolled_back_sibling(state, operation) {
        return Some(if sibling.interventions.aborted {
            RollbackCause::Abort
        } else {
            RollbackCause::Failure
        });
    }
    // The harm needs no test here: the caller asks only if the leader has proposed a rollback.
    let is_watched_removal = operation.kind == OperationKind::Remove
        && operation.policy.is_watched()
        && operation.phase == Phase::Progressing;
    is_watched_removal.then_some(RollbackCause::Abort)
}
