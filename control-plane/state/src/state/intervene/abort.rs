//! Applies `kctl operation abort`. A dry run ends at once, and any other operation rolls back.

use kctl_protocol::codes::Code;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Failure;

use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::cursor::operation_mut;
use crate::state::model::ClusterState;
use crate::state::operation::{Phase, Step, StepPhase};
use crate::state::rollback::{RollbackCause, roll_back};
use crate::state::{batch, lifecycle};

pub(super) fn abort(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    reason: String,
    steps: Vec<Step>,
) -> Result<Vec<Event>, Rejection> {
    roll_back(
        state,
        at,
        id,
        from,
        describe_abort(&reason),
        RollbackCause::Abort,
        steps,
    )
}

fn describe_abort(reason: &str) -> Failure {
    let message = if reason.is_empty() {
        "called off".into()
    } else {
        format!("called off: {reason}")
    };
    Failure::new(Code::ABORTED, message)
}

/// Ends a dry run at once, in any phase. Kong has loaded nothing, and the node deletes the files
/// when its spec no longer names them.
pub(super) fn end_dry_run(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    reason: &str,
) -> Result<Vec<Event>, Rejection> {
    let operation = state.operation(id)?;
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
