//! Applies the interventions that set the pace of an operation.
//!
//! - `pause` dispatches no more nodes.
//! - `resume` ends any pause, unless failed nodes still stop the operation.
//! - `promote` approves a finished wave. That ends its bake, and the pause that the policy asks for
//!   after it.
//!
//! A *wave* is a step that changes some nodes together, and its *bake* is the time for which they
//! must then stay healthy. `Operation::churn` is set if the operation has met ephemeral nodes, such
//! as pods. Those may leave a finished wave, and other nodes then take their place.

use kctl_shared::codes::Code;
use kctl_shared::operation_id::OperationId;

use super::{mark_paused, rejection_with_status_hint, suggest_excuse, unpause};
use crate::state::command::{LogStamp, Rejection};
use crate::state::model::ClusterState;
use crate::state::operation::{Operation, PauseCause, Phase, StepKind};
use crate::state::progress::{operation_at_step, operation_mut};
use crate::state::rollback::ensure_not_rolling_back;

pub(super) fn pause(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    reason: String,
) -> Result<(), Rejection> {
    let operation = state.operation(id)?;
    ensure_not_rolling_back(operation)?;
    if operation.phase == Phase::Paused {
        return Err(Rejection::new(
            Code::OPERATION_PAUSED,
            format!("operation {id} is paused already"),
        )
        .hint(format!("kctl operation resume {id}")));
    }
    // An operation whose steps are all over cannot pause: only its end has to be recorded.
    operation_at_step(state, id, operation.cursor)?;
    mark_paused(operation_mut(state, id)?, at, PauseCause::Person { reason });
    Ok(())
}

pub(super) fn resume(state: &mut ClusterState, id: &OperationId) -> Result<(), Rejection> {
    let operation = state.operation(id)?;
    let Some(hold) = operation.interventions.hold.clone() else {
        return Err(rejection_with_status_hint(
            id,
            Code::OPERATION_NOT_PAUSED,
            format!("operation {id} is not paused"),
        ));
    };
    // A step has a reaction only if more nodes have failed than the policy tolerates.
    let failed_step = operation
        .current_step()
        .filter(|step| operation.reaction_to_failures(step).is_some());
    if let Some((node, failure)) = failed_step.and_then(|step| step.failed_nodes().next()) {
        let message = format!(
            "operation {id} cannot continue because {node} failed: {}",
            failure.message
        );
        let excuse = suggest_excuse(id, node.as_str());
        return Err(Rejection::new(Code::FAILED_NODES, message).hint(format!(
            "kctl operation retry {id} --failed-only, {excuse}, or kctl operation abort {id}"
        )));
    }

    let operation = operation_mut(state, id)?;
    // Without an approval, the policy would pause the operation again at once.
    if matches!(hold.cause, PauseCause::Wave(_) | PauseCause::Step(_)) {
        approve_current_step(operation);
    }
    unpause(operation);
    Ok(())
}

pub(super) fn promote(
    state: &mut ClusterState,
    id: &OperationId,
    step: usize,
) -> Result<(), Rejection> {
    let operation = operation_at_step(state, id, step)?;
    if !can_promote(operation, step) {
        let message = format!("operation {id} is not waiting after a wave");
        return Err(rejection_with_status_hint(
            id,
            Code::NOTHING_TO_PROMOTE,
            message,
        ));
    }
    let operation = operation_mut(state, id)?;
    approve_current_step(operation);
    unpause(operation);
    Ok(())
}

/// Whether the wave at `index` has succeeded, and waits only for its bake or for a person.
fn can_promote(operation: &Operation, index: usize) -> bool {
    let wave = &operation.steps[index];
    // Ephemeral nodes may enter a finished wave while it is paused.
    let may_be_refilled = operation.churn.is_some() && operation.phase == Phase::Paused;
    let is_finished = may_be_refilled || !wave.has_open_nodes();
    let has_too_many_failures = || operation.reaction_to_failures(wave).is_some();
    if !is_finished || has_too_many_failures() {
        return false;
    }
    match &operation.interventions.hold {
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

/// Approves the current step, so that the operation continues after it. Does nothing if the wave's
/// verified nodes have gone: their replacement needs its own bake and its own approval.
fn approve_current_step(operation: &mut Operation) {
    let were_nodes_replaced = operation.churn.is_some()
        && operation.current_step().is_some_and(|step| {
            step.kind == StepKind::Enable && !step.has_verified_nodes() && step.has_open_nodes()
        });
    if !were_nodes_replaced {
        operation.interventions.promoted = Some(operation.cursor);
    }
}
