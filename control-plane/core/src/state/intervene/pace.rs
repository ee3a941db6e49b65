//! `pause`, `resume`, `promote`.

use kctl_shared::codes::Code;
use kctl_shared::operation_id::OperationId;

use super::{put_on_hold, release, rolling_back, see_status};
use crate::state::command::{LogStamp, Rejection};
use crate::state::model::ClusterState;
use crate::state::operation::{Operation, PauseCause, Phase, Step, StepKind};
use crate::state::progress::{at_step, edit};

pub(super) fn pause(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    reason: String,
) -> Result<(), Rejection> {
    let operation = state.operation(id)?;
    rolling_back(operation)?;
    if operation.phase == Phase::Paused {
        return Err(Rejection::new(
            Code::OPERATION_PAUSED,
            format!("operation {id} is paused already"),
        )
        .hint(format!("kctl operation resume {id}")));
    }
    // Fails if all steps are over: then only the end has to be recorded.
    at_step(state, id, operation.cursor)?;
    put_on_hold(edit(state, id)?, at, PauseCause::Person { reason });
    Ok(())
}

pub(super) fn resume(state: &mut ClusterState, id: &OperationId) -> Result<(), Rejection> {
    let operation = state.operation(id)?;
    let Some(hold) = operation.interventions.hold.clone() else {
        return Err(see_status(
            id,
            Code::OPERATION_NOT_PAUSED,
            format!("operation {id} is not paused"),
        ));
    };
    let failed = operation
        .current()
        .filter(|step| operation.stops_at(step).is_some());
    if let Some((node, failure)) = failed.and_then(|step| step.failed_nodes().next()) {
        let message = format!(
            "operation {id} cannot continue because {node} failed: {}",
            failure.message
        );
        return Err(Rejection::new(Code::FAILED_NODES, message).hint(format!(
            "kctl operation retry {id} --failed-only, kctl operation excuse {id} --node {node} -m REASON, or kctl operation abort {id}"
        )));
    }
    let operation = edit(state, id)?;
    if matches!(hold.cause, PauseCause::Wave(_) | PauseCause::Step(_)) {
        approve(operation);
    }
    release(operation);
    Ok(())
}

pub(super) fn promote(
    state: &mut ClusterState,
    id: &OperationId,
    step: usize,
) -> Result<(), Rejection> {
    let operation = at_step(state, id, step)?;
    // Ephemeral nodes may enter a wave while it is paused.
    let is_refilled = operation.churn.is_some() && operation.phase == Phase::Paused;
    let over = is_refilled || operation.steps[step].open_nodes().next().is_none();
    let failed = operation.stops_at(&operation.steps[step]).is_some();
    let by_wave = match &operation.interventions.hold {
        Some(hold) => matches!(hold.cause, PauseCause::Wave(_)),
        None => {
            let asks = matches!(operation.asks_after(step), Some(PauseCause::Wave(_)));
            asks || operation.baking_until(step).is_some()
        }
    };
    if !over || failed || !by_wave {
        let message = format!("operation {id} is not waiting after a wave");
        return Err(see_status(id, Code::NOTHING_TO_PROMOTE, message));
    }
    let operation = edit(state, id)?;
    approve(operation);
    release(operation);
    Ok(())
}

/// Approves the current step, so that the operation continues after it. Does nothing if the wave's verified nodes have gone:
/// their replacement needs its own bake and its own approval.
fn approve(operation: &mut Operation) {
    let is_replaced = |step: &Step| {
        step.kind == StepKind::Enable
            && step.verified_nodes().next().is_none()
            && step.open_nodes().next().is_some()
    };
    if operation.churn.is_none() || !operation.current().is_some_and(is_replaced) {
        operation.interventions.promoted = Some(operation.cursor);
    }
}
