//! Applies `kctl operation retry`: a paused operation runs its interrupted step again, and the
//! steps after it.
//!
//! A step has an entry with the progress of each of its nodes. The leader copies the remaining
//! steps, and resets the entries of the nodes to retry. Verified nodes stay verified.

use kctl_protocol::codes::Code;
use kctl_protocol::operation_id::OperationId;

use super::pause::unpause;
use crate::state::command::{LogStamp, Rejection};
use crate::state::cursor::{operation_at_step, operation_mut, replace_remaining_steps};
use crate::state::interning;
use crate::state::maintenance;
use crate::state::model::ClusterState;
use crate::state::operation::{
    NodeStep, Operation, OperationStep, Phase, RehearsalState, StepPhase,
};
use crate::state::rejections::superseded;

/// Replaces the steps from the index `from` on with `steps`, which the leader has built.
pub(super) fn retry(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    mut steps: Vec<OperationStep>,
) -> Result<(), Rejection> {
    let operation = operation_at_step(state, id, from)?;
    ensure_can_retry(state, operation, from, &steps)?;

    interning::intern_steps(&state.nodes, &mut steps);
    let operation = operation_mut(state, id)?;
    replace_remaining_steps(operation, at, from, steps);
    // A failed rehearsal, the comparison of both releases in a temporary Kong, runs again too.
    if operation
        .rehearsal
        .as_ref()
        .is_some_and(RehearsalState::has_failed)
    {
        operation.rehearsal = Some(RehearsalState::Due);
    }
    unpause(operation);
    // The new steps may name nodes that have begun to leave since the leader built them.
    maintenance::drop_non_staying_nodes(state, id);
    state.mark_specs_changed(at);
    Ok(())
}

fn ensure_can_retry(
    state: &ClusterState,
    operation: &Operation,
    from: usize,
    steps: &[OperationStep],
) -> Result<(), Rejection> {
    let label = state.label(operation);
    if operation.phase != Phase::Paused {
        return Err(
            Rejection::new(Code::OPERATION_NOT_PAUSED, format!("{label} is not paused")).hint(
                format!(
                    "{}, or wait until it ends and install again",
                    label.suggest("pause")
                ),
            ),
        );
    }
    let resets_any_entry = steps
        .first()
        .is_some_and(|first| first.nodes != operation.steps[from].nodes);
    if !resets_any_entry {
        let message = format!("no node of {label} needs a retry");
        return Err(Rejection::new(Code::NOTHING_TO_RETRY, message).hint(label.suggest("resume")));
    }
    if !is_valid_retry(operation, from, steps) {
        return Err(superseded(format!("{label} has moved on in the meantime")).hint("try again"));
    }
    Ok(())
}

/// Whether `steps` are the remaining steps on the same nodes. In the first, each node keeps its
/// entry or starts over.
fn is_valid_retry(operation: &Operation, from: usize, steps: &[OperationStep]) -> bool {
    let remaining_steps = &operation.steps[from..];
    if steps.len() != remaining_steps.len() {
        return false;
    }
    let mut pairs = steps.iter().zip(remaining_steps).enumerate();
    pairs.all(|(index, (new, old))| {
        let is_interrupted_step = index == 0;
        is_pending_copy(new, old) && has_valid_entries(new, old, is_interrupted_step)
    })
}

/// Whether each node starts over in `new`, or has its entry of `old` where that is allowed.
fn has_valid_entries(new: &OperationStep, old: &OperationStep, may_keep_entries: bool) -> bool {
    let mut pairs = new.nodes.values().zip(old.nodes.values());
    pairs.all(|(entry, old_entry)| {
        let starts_over = **entry == NodeStep::default();
        starts_over || (may_keep_entries && entry == old_entry)
    })
}

fn is_pending_copy(new: &OperationStep, old: &OperationStep) -> bool {
    new.phase == StepPhase::Pending
        && new.kind == old.kind
        && new.wave == old.wave
        && new.nodes.keys().eq(old.nodes.keys())
}
