//! Applies people's interventions in an operation: pause, resume, promote (let a wave pass), retry,
//! excuse (go on without a node), abort and undo. Each leaves a *note* in the operation's history.
//!
//! All are one command, `Intervene`. Its guards are checked here, when it is applied, so the state
//! cannot change between check and effect. A retry or an abort brings its new steps along, and is
//! rejected if the operation is no longer at the step `from` for which they were planned.
//!
//! A paused operation still records its nodes' results.

mod abort;
mod excuse;
mod pace;
mod retry;

use kctl_protocol::codes::Code;
use kctl_protocol::level::Level;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Purpose;

use super::command::{Event, LogStamp, Rejection};
use super::cursor::{operation_at_step, operation_mut};
use super::model::{ClusterState, RequestRecord};
use super::operation::{
    Intervention, InterventionNote, MAX_NOTES, NodeFailure, Operation, OperationPause, PauseCause,
    Phase, RequestKey,
};
use super::rejections::{id_reused, superseded};

pub use excuse::{can_excuse, suggest_excuse};

/// Applies a person's intervention, and notes it in the operation.
pub(super) fn intervene(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    request: RequestKey,
    reason: String,
    intervention: Intervention,
) -> Result<Vec<Event>, Rejection> {
    let verb = intervention.as_str().to_owned();
    let event = Event::Intervened {
        operation: id.to_owned(),
        verb: verb.clone(),
    };

    // Recognize a repeated request first: its first delivery may have ended the operation.
    if let Some(record) = state.requests.get(&request.id) {
        return if record.body == request.body && record.operation == *id {
            Ok(vec![event])
        } else {
            Err(id_reused(&request.id))
        };
    }

    let operation = state.operation(id)?;
    ensure_may_intervene(state, operation, &intervention)?;

    let note = InterventionNote {
        at: at.proposed_at,
        verb,
        node: intervention.node().cloned(),
        reason: reason.clone(),
        failure: None,
    };
    let is_dry_run = operation.policy.rehearsal_only;
    let mut events = vec![event];
    match intervention {
        Intervention::Pause => pace::pause(state, at, id, reason)?,
        Intervention::Resume => pace::resume(state, id)?,
        Intervention::Promote { step } => pace::promote(state, id, step)?,
        Intervention::Retry { from, steps } => retry::retry(state, at, id, from, steps)?,
        Intervention::Excuse { node } => excuse::excuse(state, at, id, &node, reason)?,
        // A dry run only tests the release, so there is no reload to roll back.
        Intervention::Abort { .. } | Intervention::Undo if is_dry_run => {
            events.extend(abort::end_dry_run(state, at, id, &reason)?)
        }
        Intervention::Abort { from, steps } => {
            events.extend(abort::abort(state, at, id, from, reason, steps)?)
        }
        // The operation is rolling back already; otherwise an undo arrives as `Abort`. Recording
        // the request id below keeps a repeated request from also undoing the previous operation.
        Intervention::Undo => {}
    }

    // Only an accepted intervention leaves a note and uses up its request id.
    if let Some(operation) = state.operations.get_mut(id) {
        operation.interventions.notes.push(note);
    }
    state.requests.insert(
        request.id,
        RequestRecord {
            body: request.body,
            operation: id.to_owned(),
        },
    );
    Ok(events)
}

fn ensure_may_intervene(
    state: &ClusterState,
    operation: &Operation,
    intervention: &Intervention,
) -> Result<(), Rejection> {
    let id = &operation.id;
    if operation.phase.has_ended() {
        let message = format!("operation {id} has ended: {}", operation.phase.as_str());
        return Err(rejection_with_status_hint(
            id,
            Code::OPERATION_ENDED,
            message,
        ));
    }
    if !has_room_for(state, operation, intervention) {
        let message = format!("operation {id} has had {MAX_NOTES} interventions, the maximum");
        return Err(Rejection::new(Code::RESOURCE_EXHAUSTED, message)
            .hint(format!("kctl operation abort {id}")));
    }
    Ok(())
}

/// Whether the operation may get one more note. The limit never blocks an abort, or an excuse
/// during a rescue such as a rollback. These add at most one note for the abort, and one for each
/// node.
pub fn has_room_for(
    state: &ClusterState,
    operation: &Operation,
    intervention: &Intervention,
) -> bool {
    if operation.interventions.notes.len() < MAX_NOTES {
        return true;
    }
    // Members of an older kctl lack the exceptions below, and all must apply the log alike.
    if state.feature_level < Level::FIVE {
        return false;
    }
    match intervention {
        Intervention::Abort { .. } => true,
        Intervention::Excuse { .. } => operation.purpose() == Purpose::Rescue,
        _ => false,
    }
}

/// Pauses the operation because its policy says so, if it is still at the step `from`.
pub(super) fn pause_by_policy(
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
        // Keep this format. Older notes have no `failure` field, so
        // `kctl_rollout::older_releases::is_pause_for` recognizes them by this text.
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
        verb: "hold".into(),
        node: None,
        reason,
        failure,
    }
}

/// A rejection that the operation's status explains.
fn rejection_with_status_hint(id: &OperationId, code: Code, message: String) -> Rejection {
    Rejection::new(code, message).hint(format!("kctl operation status {id}"))
}

fn mark_paused(operation: &mut Operation, at: LogStamp, cause: PauseCause) {
    operation.phase = Phase::Paused;
    operation.interventions.pause = Some(OperationPause {
        cause,
        since: at.proposed_at,
    });
}

/// Lets a paused operation continue, whatever the cause was.
fn unpause(operation: &mut Operation) {
    operation.phase = Phase::Progressing;
    operation.interventions.pause = None;
    // The person has seen which nodes vanished. They must not stop the operation again.
    forget_vanished_nodes(operation);
}

/// Clears the list of *vanished* nodes: containers that ended unexpectedly after they were told to
/// load the release. They count against the release, which may have killed them.
fn forget_vanished_nodes(operation: &mut Operation) {
    if let Some(churn) = &mut operation.churn {
        churn.vanished.clear();
    }
}
