//! Checks and moves an operation's `cursor`, the index of its current step.
//!
//! The leader decides each command on an earlier state. If the cursor has moved since, the command
//! is rejected as `SUPERSEDED`.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::fmt::Display;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::operation_id::OperationId;

use super::command::{LogStamp, Rejection};
use super::entities;
use super::model::ClusterState;
use super::operation::{Operation, OperationStep, StepKind, StepPhase};
use super::rejections::superseded;

pub(super) fn superseded_in(id: &OperationId, why: impl Display) -> Rejection {
    superseded(format!("operation {id}: {why}"))
}

/// Looks up the operation, and rejects the command if the operation has ended or has moved on from
/// `step`, the step at which the leader decided.
pub(super) fn operation_at_step<'a>(
    state: &'a ClusterState,
    id: &OperationId,
    step: usize,
) -> Result<&'a Operation, Rejection> {
    let operation = state.operation(id)?;
    if operation.phase.has_ended() {
        return Err(superseded("the operation has ended"));
    }
    let has_moved = operation.cursor != step && !Mutant::GuardOnlyAtPropose.is_planted();
    if has_moved || step >= operation.steps.len() {
        return Err(superseded("the operation has moved on"));
    }
    Ok(operation)
}

pub(super) fn operation_mut<'a>(
    state: &'a mut ClusterState,
    id: &OperationId,
) -> Result<&'a mut Operation, Rejection> {
    state
        .operations
        .get_mut(id)
        .ok_or_else(|| superseded_in(id, "it no longer exists"))
}

/// Ends step `from`; the caller has checked everything.
pub(super) fn pass_barrier(operation: &mut Operation, at: LogStamp, from: usize, summary: String) {
    let step = &mut operation.steps[from];
    step.phase = StepPhase::Done;
    step.started_at.get_or_insert(at.proposed_at);
    step.finished_at = Some(at.proposed_at);
    step.summary = summary;
    operation.cursor = from + 1;

    match operation.current_step().map(|next| next.kind) {
        // The applier is the node that writes the plugin's configurations to Kong. It is released
        // after the last step, and gets a new grant for the step that re-creates them.
        None => operation.applier = None,
        Some(StepKind::Attach) => entities::renew_applier_grant(operation, at),
        Some(_) => {}
    }
}

/// Interrupts the operation at step `from` and continues with `steps`; returns the index of the
/// first one. Nodes that the operation goes on without skip the new steps too.
pub(super) fn replace_remaining_steps(
    operation: &mut Operation,
    at: LogStamp,
    from: usize,
    mut steps: Vec<OperationStep>,
) -> usize {
    let interrupted = &mut operation.steps[from];
    interrupted.phase = StepPhase::Failed;
    interrupted.finished_at = Some(at.proposed_at);
    for step in &mut operation.steps[from + 1..] {
        step.phase = StepPhase::Skipped;
    }
    for node in operation.interventions.excused.keys() {
        steps
            .iter_mut()
            .for_each(|step| step.excuse(node, at.proposed_at));
    }
    // The old steps stay as history, and the new ones follow them.
    operation.cursor = operation.steps.len();
    operation.steps.extend(steps);
    // A person's approval of a wave does not carry over to the new steps.
    operation.interventions.promoted = None;
    operation.cursor
}
