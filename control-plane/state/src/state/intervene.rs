//! Applies the commands of `kctl operation` to a running operation: pause, resume, promote, retry,
//! excuse, abort and undo. Each leaves a note in the operation.
//!
//! All are one command, `Intervene`. Its guards are checked here, when it is applied, so the state
//! cannot change between check and effect. A retry or an abort brings its new steps along, and is
//! rejected if the operation is no longer at the step `from` for which they were planned.

mod abort;
mod excuse;
mod pause;
mod resume;
mod retry;

use kctl_protocol::codes::Code;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::operation_label::OperationLabel;
use kctl_protocol::spec::Purpose;

use super::command::{Event, LogStamp, Rejection};
use super::model::{ClusterState, RequestRecord};
use super::operation::{Intervention, InterventionNote, MAX_NOTES, Operation, RequestKey};
use super::rejections::id_reused;

pub use excuse::can_excuse;
pub(super) use pause::pause_by_policy;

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

    // Recognize a repeated request first: its first delivery may have ended the operation. A
    // repeated undo must not go on to undo the previous one.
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
    let mut events = vec![event];
    match intervention {
        Intervention::Pause => pause::pause(state, at, id, reason)?,
        Intervention::Resume => resume::resume(state, id)?,
        Intervention::Promote { step } => resume::promote(state, id, step)?,
        Intervention::Retry { from, steps } => retry::retry(state, at, id, from, steps)?,
        Intervention::Excuse { node } => excuse::excuse(state, at, id, &node, reason)?,
        Intervention::Abort { from, steps } => {
            events.extend(abort::abort(state, at, id, from, &reason, steps)?)
        }
        Intervention::Undo => events.extend(abort::undo(state, at, id, &reason)?),
    }

    // Only an accepted intervention leaves a note and uses up its request id.
    if let Some(operation) = state.operations.get_mut(id) {
        operation.interventions.notes.push(note);
    }
    let record = RequestRecord {
        body: request.body,
        operation: id.to_owned(),
    };
    state.requests.insert(request.id, record);
    Ok(events)
}

fn ensure_may_intervene(
    state: &ClusterState,
    operation: &Operation,
    intervention: &Intervention,
) -> Result<(), Rejection> {
    let label = state.label(operation);
    if operation.phase.has_ended() {
        let message = format!(
            "{label} has ended for {}: {}",
            operation.plugin, operation.phase
        );
        return Err(reject(&label, Code::OPERATION_ENDED, message));
    }
    if !has_room_for(state, operation, intervention) {
        let message = format!("{label} has had {MAX_NOTES} interventions, the maximum");
        return Err(Rejection::new(Code::RESOURCE_EXHAUSTED, message).hint(label.suggest_abort()));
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
    if !state.former_format.lets_way_back_exceed_notes() {
        return false;
    }
    match intervention {
        Intervention::Abort { .. } => true,
        Intervention::Excuse { .. } => operation.purpose() == Purpose::Rescue,
        _ => false,
    }
}

/// A rejection whose hint points to the operation's status.
fn reject(label: &OperationLabel, code: Code, message: String) -> Rejection {
    Rejection::new(code, message).hint(label.suggest("status"))
}
