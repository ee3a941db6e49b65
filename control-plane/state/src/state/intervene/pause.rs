//! Pauses an operation, for a person or for its policy. A paused operation tells no more nodes to
//! act, but still records the results of those that do.

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;

use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::cursor::{operation_at_step, operation_mut};
use crate::state::model::ClusterState;
use crate::state::operation::{
    InterventionNote, NodeFailure, Operation, OperationPause, PauseCause, Phase,
};
use crate::state::rejections::superseded;
use crate::state::rollback::ensure_not_rolling_back;

pub(super) fn pause(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    reason: String,
) -> Result<(), Rejection> {
    let operation = state.operation(id)?;
    ensure_not_rolling_back(state, operation)?;
    if operation.phase == Phase::Paused {
        let label = state.label(operation);
        let message = format!("{label} is paused already");
        return Err(Rejection::new(Code::OPERATION_PAUSED, message).hint(label.suggest("resume")));
    }
    // This lookup fails if all steps are over. Then nothing is left to pause.
    operation_at_step(state, id, operation.cursor)?;
    mark_paused(operation_mut(state, id)?, at, PauseCause::Person { reason });
    Ok(())
}

/// Pauses the operation because its policy says so, if it is still at the step `from`.
pub(in crate::state) fn pause_by_policy(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    cause: PauseCause,
    failed_node: Option<NodeId>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, from)?;
    // The leader decided on an earlier state, so check that the cause still holds.
    if !is_pause_justified(operation, from, &cause) {
        return Err(superseded(format!("operation {id} has no reason to pause")));
    }

    let note = describe_pause(at, &cause, failed_node);
    let operation = operation_mut(state, id)?;
    mark_paused(operation, at, cause);
    operation.interventions.notes.push(note);
    // Nodes that have vanished so far must not stop the operation again after this pause.
    forget_vanished_nodes(operation);
    Ok(vec![Event::Paused {
        operation: id.to_owned(),
        step: from,
    }])
}

fn is_pause_justified(operation: &Operation, step: usize, cause: &PauseCause) -> bool {
    if operation.phase != Phase::Progressing {
        return false;
    }
    match cause {
        PauseCause::Wave(_) | PauseCause::Step(_) => {
            operation.required_approval(step).as_ref() == Some(cause)
        }
        PauseCause::Failure(_) => true,
        // A person's pause arrives as an intervention, never from the policy.
        PauseCause::Person { .. } => false,
    }
}

fn describe_pause(
    at: LogStamp,
    cause: &PauseCause,
    failed_node: Option<NodeId>,
) -> InterventionNote {
    let reason = match cause {
        PauseCause::Failure(failure) => format!("{} {}", failure.code, failure.message),
        PauseCause::Wave(wave) => format!("after wave {wave}"),
        PauseCause::Step(kind) => format!("after {}", kind.as_str()),
        PauseCause::Person { reason } => reason.clone(),
    };
    let failure = match (cause, failed_node) {
        (PauseCause::Failure(failure), Some(node)) => Some(NodeFailure {
            node,
            code: failure.code.clone(),
        }),
        _ => None,
    };
    InterventionNote {
        at: at.proposed_at,
        // Stored notes and users know this verb.
        verb: "hold".into(),
        node: None,
        reason,
        failure,
    }
}

fn mark_paused(operation: &mut Operation, at: LogStamp, cause: PauseCause) {
    operation.phase = Phase::Paused;
    operation.interventions.pause = Some(OperationPause {
        cause,
        since: at.proposed_at,
    });
}

/// Lets a paused operation continue, whatever the cause was.
pub(super) fn unpause(operation: &mut Operation) {
    operation.phase = Phase::Progressing;
    operation.interventions.pause = None;
    // The person has seen which nodes vanished. They must not stop the operation again.
    forget_vanished_nodes(operation);
}

/// Forgets the containers that ended unexpectedly after they were told to load the release. They
/// count against the release, which may have killed them.
fn forget_vanished_nodes(operation: &mut Operation) {
    if let Some(churn) = &mut operation.churn {
        churn.vanished.clear();
    }
}
