//! Applies `kctl operation abort`, and `kctl undo` of a running operation.
//!
//! The operation rolls back. If it is a dry run (`rehearsal_only`), no running Kong has loaded its
//! release, so it just ends.

use kctl_protocol::codes::Code;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Failure;

use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::cursor::operation_mut;
use crate::state::model::ClusterState;
use crate::state::operation::{OperationStep, Phase, StepPhase};
use crate::state::rollback::{RollbackCause, roll_back};
use crate::state::{batch, lifecycle};

/// Rolls the operation back with `steps`, which the leader planned while it was at step `from`.
pub(super) fn abort(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    reason: &str,
    steps: Vec<OperationStep>,
) -> Result<Vec<Event>, Rejection> {
    if state.operation(id)?.policy.rehearsal_only {
        return end_rehearsal(state, at, id, reason);
    }
    let error = describe_abort(reason);
    roll_back(state, at, id, from, error, RollbackCause::Abort, steps)
}

/// Applies an undo that starts no rollback: the operation is a dry run, or is rolling back already.
/// The leader proposes any other undo as an abort.
pub(super) fn undo(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    reason: &str,
) -> Result<Vec<Event>, Rejection> {
    if state.operation(id)?.policy.rehearsal_only {
        return end_rehearsal(state, at, id, reason);
    }
    // The operation is rolling back already, and goes on with that.
    Ok(Vec::new())
}

fn describe_abort(reason: &str) -> Failure {
    let message = if reason.is_empty() {
        "called off".into()
    } else {
        format!("called off: {reason}")
    };
    Failure::new(Code::ABORTED, message)
}

/// Ends a dry run at once, in any phase. Its node deletes the files when its spec no longer
/// names them.
fn end_rehearsal(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    reason: &str,
) -> Result<Vec<Event>, Rejection> {
    let operation = state.operation(id)?;
    // The dry run keeps its result if it has failed already, or if it or its batch has got too far
    // to be taken back.
    let has_result = operation.phase == Phase::RollingBack
        || batch::is_irreversible(operation)
        || batch::find_irreversible_sibling(state, operation).is_some();

    let operation = operation_mut(state, id)?;
    operation.interventions.pause = None;
    for step in &mut operation.steps[operation.cursor..] {
        step.phase = StepPhase::Skipped;
    }
    let phase = if has_result {
        operation.final_phase()
    } else {
        operation.interventions.aborted = true;
        operation.error = Some(describe_abort(reason));
        Phase::Aborted
    };
    Ok(lifecycle::end(state, at, id, phase))
}
