//! Lets an operation continue.
//!
//! - `resume` ends any pause, unless failed nodes still stop the operation.
//! - `promote` approves a finished wave. That ends the wait of `--bake`, and the pause that the
//!   policy asks for after the wave.
//!
//! Ephemeral nodes, such as pods, may leave a finished wave, and others then take their place.

use kctl_protocol::codes::Code;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::operation_label::OperationLabel;

use super::pause::unpause;
use super::reject;
use crate::state::command::Rejection;
use crate::state::cursor::{operation_at_step, operation_mut};
use crate::state::model::ClusterState;
use crate::state::operation::{Operation, OperationStep, PauseCause, Phase, StepKind};

pub(super) fn resume(state: &mut ClusterState, id: &OperationId) -> Result<(), Rejection> {
    let operation = state.operation(id)?;
    let label = state.label(operation);
    let Some(pause) = operation.interventions.pause.clone() else {
        let message = format!("{label} is not paused");
        return Err(reject(&label, Code::OPERATION_NOT_PAUSED, message));
    };
    ensure_failures_are_tolerated(operation, &label)?;

    let operation = operation_mut(state, id)?;
    // Without an approval, the policy would pause the operation again at once.
    if matches!(pause.cause, PauseCause::Wave(_) | PauseCause::Step(_)) {
        approve_step_unless_unverified(operation);
    }
    unpause(operation);
    Ok(())
}

fn ensure_failures_are_tolerated(
    operation: &Operation,
    label: &OperationLabel,
) -> Result<(), Rejection> {
    if let Some(step) = operation.current_step()
        && operation.reaction_to_failures(step).is_some()
        && let Some((node, failure)) = step.failed_nodes().next()
    {
        let message = format!(
            "{label} cannot continue because {node} failed: {}",
            failure.message
        );
        let retry = label.suggest("retry").arg("--failed-only");
        let excuse = label.suggest_excuse(node);
        let hint = format!("{retry}, {excuse}, or {}", label.suggest_abort());
        return Err(Rejection::new(Code::FAILED_NODES, message).hint(hint));
    }
    Ok(())
}

pub(super) fn promote(
    state: &mut ClusterState,
    id: &OperationId,
    step_index: usize,
) -> Result<(), Rejection> {
    let operation = operation_at_step(state, id, step_index)?;
    if !can_promote(operation, step_index) {
        let label = state.label(operation);
        let message = format!("{label} is not waiting after a wave");
        return Err(reject(&label, Code::NOTHING_TO_PROMOTE, message));
    }
    let operation = operation_mut(state, id)?;
    approve_step_unless_unverified(operation);
    unpause(operation);
    Ok(())
}

/// Whether the wave at `index` has succeeded, and waits only for its bake or for a person.
fn can_promote(operation: &Operation, index: usize) -> bool {
    let wave = &operation.steps[index];
    if !is_wave_finished(operation, wave) || operation.reaction_to_failures(wave).is_some() {
        return false;
    }
    match &operation.interventions.pause {
        Some(pause) => matches!(pause.cause, PauseCause::Wave(_)),
        None => {
            let is_about_to_pause = matches!(
                operation.required_approval(index),
                Some(PauseCause::Wave(_))
            );
            is_about_to_pause || operation.baking_until(index).is_some()
        }
    }
}

/// Whether all nodes of the wave have a result. A pod may enter a finished wave during its pause,
/// and gets no result until the pause ends. So among pods, a paused wave counts as finished.
fn is_wave_finished(operation: &Operation, wave: &OperationStep) -> bool {
    let may_have_new_pods = operation.has_ephemeral_nodes() && operation.phase == Phase::Paused;
    may_have_new_pods || !wave.has_open_nodes()
}

/// Lets the operation continue after its current step. A wave that has lost its verified pods gets
/// no approval, because their replacements need their own bake and their own approval.
fn approve_step_unless_unverified(operation: &mut Operation) {
    if !awaits_first_verified_pod(operation) {
        operation.interventions.promoted = Some(operation.cursor);
    }
}

/// Whether the current step is a wave among pods that has no verified node, but may still get one.
fn awaits_first_verified_pod(operation: &Operation) -> bool {
    let Some(step) = operation.current_step() else {
        return false;
    };
    let is_wave_among_pods = operation.has_ephemeral_nodes() && step.kind == StepKind::Enable;
    is_wave_among_pods && !step.has_verified_nodes() && step.has_open_nodes()
}
