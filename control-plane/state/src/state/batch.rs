//! Batches: operations that begin together and succeed together, or not at all.
//!
//! Each operation has its own steps. No install ends its last step before all others of the batch
//! can end theirs. Until then, if one rolls back, all do. After that, none can roll back.
//!
//! The operations of one command start in one log entry, `StartBatch`. [`siblings`] lists the
//! others of a batch.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::suggestion::SuggestedCommand;

use super::command::{Event, LogStamp, Rejection};
use super::lifecycle;
use super::model::ClusterState;
use super::operation::{Operation, OperationKind, Phase, StepKind};
use super::rejections::superseded;

/// Most operations in a batch; one reload should not bring in more.
pub const MAX_BATCH: usize = 32;

/// Starts all of the operations, or none.
pub(super) fn start(
    state: &mut ClusterState,
    at: LogStamp,
    operations: Vec<Operation>,
) -> Result<Vec<Event>, Rejection> {
    validate_batch(state, &operations)?;

    // Work on a copy, so that one rejected operation leaves no trace of the others.
    let mut next_state = state.clone();
    let mut events = Vec::new();
    let mut rejections = Vec::new();
    let reloaded_together: Vec<_> = operations
        .iter()
        .map(|operation| find_plugins_with_same_waves(state, operation, &operations))
        .collect();
    for (operation, plugins_in_reload) in operations.into_iter().zip(reloaded_together) {
        let plugin = operation.plugin.clone();
        match lifecycle::start(&mut next_state, at, operation, &plugins_in_reload) {
            Ok(started) => events.extend(started),
            Err(rejection) => rejections.push((plugin, rejection)),
        }
    }

    combine_rejections(&rejections)?;
    *state = next_state;
    Ok(events)
}

/// Checks that the operations form one batch, which is either new or a complete retry.
fn validate_batch(state: &ClusterState, operations: &[Operation]) -> Result<(), Rejection> {
    let batch = operations
        .first()
        .and_then(|operation| operation.batch.clone());
    let has_one_batch_id =
        batch.is_some() && operations.iter().all(|operation| operation.batch == batch);
    if !has_one_batch_id || operations.len() > MAX_BATCH {
        let message = format!("a batch is 1 to {MAX_BATCH} operations of the same batch id");
        return Err(Rejection::new(Code::INVALID_OPERATION, message));
    }

    // A retry repeats every request of the batch. If only some are known, the id was reused.
    let known_requests = operations
        .iter()
        .filter(|operation| state.requests.contains_key(&operation.request_id))
        .count();
    if known_requests > 0 && known_requests < operations.len() {
        return Err(batch_id_reused(&batch.unwrap_or_default()));
    }
    Ok(())
}

/// Finds the plugins of the batch that have the same waves as `operation`. Each node loads them in
/// one reload, so only they can change a shared Lua module together.
fn find_plugins_with_same_waves(
    state: &ClusterState,
    operation: &Operation,
    batch: &[Operation],
) -> Vec<PluginName> {
    if !state.former_format.changes_shared_modules_together() {
        return Vec::new();
    }
    let waves = nodes_by_wave(operation);
    batch
        .iter()
        .filter(|other| other.group == operation.group && nodes_by_wave(other) == waves)
        .map(|other| other.plugin.clone())
        .collect()
}

fn nodes_by_wave(operation: &Operation) -> Vec<Vec<&NodeId>> {
    operation
        .steps_of(StepKind::Enable)
        .map(|wave| wave.nodes.keys().collect())
        .collect()
}

/// The operations of a batch, running or ended; empty if there is no such batch.
pub fn operations_of<'a>(
    state: &'a ClusterState,
    batch: &str,
) -> impl Iterator<Item = &'a Operation> {
    state
        .operations
        .values()
        .filter(move |operation| operation.batch.as_deref() == Some(batch))
}

/// The other operations of the same batch, running or ended.
pub fn siblings<'a>(
    state: &'a ClusterState,
    operation: &'a Operation,
) -> impl Iterator<Item = &'a Operation> {
    // Most operations have no batch; then nothing is searched.
    let all = operation
        .batch
        .iter()
        .flat_map(|batch| operations_of(state, batch));
    all.filter(|other| other.id != operation.id)
}

/// Another operation of the same batch that rolls back or has rolled back. This one has to roll
/// back too.
pub fn rolled_back_sibling<'a>(
    state: &'a ClusterState,
    operation: &'a Operation,
) -> Option<&'a Operation> {
    siblings(state, operation).find(|sibling| {
        matches!(
            sibling.phase,
            Phase::RollingBack | Phase::Failed | Phase::Aborted | Phase::Compensated
        )
    })
}

/// Another operation of the same batch that can no longer roll back. Then this one cannot either.
pub fn find_irreversible_sibling<'a>(
    state: &'a ClusterState,
    operation: &'a Operation,
) -> Option<&'a Operation> {
    siblings(state, operation).find(|operation| is_irreversible(operation))
}

/// Whether the operation can no longer roll back: it has begun to delete files, or is done.
pub fn is_irreversible(operation: &Operation) -> bool {
    let are_steps_over =
        operation.phase == Phase::Progressing && operation.current_step().is_none();
    are_steps_over || operation.phase == Phase::Succeeded || operation.is_past_point_of_no_return()
}

/// The sibling for which an install has to wait before it ends its last step. Earlier steps, and
/// removals, do not wait here.
pub fn find_unready_sibling<'a>(
    state: &'a ClusterState,
    operation: &'a Operation,
) -> Option<&'a Operation> {
    if operation.kind == OperationKind::Remove || !is_at_last_step(operation) {
        return None;
    }
    siblings(state, operation)
        .find(|sibling| !sibling.phase.has_ended() && !is_ready_to_end(sibling))
}

fn is_at_last_step(operation: &Operation) -> bool {
    operation.phase == Phase::Progressing && operation.cursor + 1 == operation.steps.len()
}

/// Whether the operation has ended its last step, or could end it: all its nodes have a result, and
/// no failure calls for a pause or a rollback.
fn is_ready_to_end(operation: &Operation) -> bool {
    let Some(step) = operation.current_step() else {
        return true;
    };
    is_at_last_step(operation)
        && !step.has_open_nodes()
        && operation.reaction_to_failures(step).is_none()
}

/// Checks that the operation may continue.
///
/// # Errors
/// `SUPERSEDED` when it has to roll back with another one of its batch.
pub(super) fn ensure_no_sibling_rolls_back(
    state: &ClusterState,
    operation: &Operation,
) -> Result<(), Rejection> {
    if operation.phase == Phase::RollingBack || Mutant::BatchInHalves.is_planted() {
        return Ok(());
    }
    let Some(other) = rolled_back_sibling(state, operation) else {
        return Ok(());
    };
    Err(superseded(format!(
        "{} has to roll back with {}",
        operation.plugin, other.plugin
    )))
}

/// Checks that the batch allows the operation to roll back.
///
/// # Errors
/// `PAST_POINT_OF_NO_RETURN` when another operation of the batch can no longer roll back.
pub(super) fn ensure_batch_can_roll_back(
    state: &ClusterState,
    operation: &Operation,
) -> Result<(), Rejection> {
    if Mutant::BatchInHalves.is_planted() {
        return Ok(());
    }
    let Some(other) = find_irreversible_sibling(state, operation) else {
        return Ok(());
    };
    let message = format!(
        "{} can no longer roll back, and {} changes {} together with it",
        other.plugin,
        state.label(operation),
        operation.plugin
    );
    let undo = SuggestedCommand::new("undo")
        .arg("--plugin")
        .arg(&operation.plugin)
        .group(&operation.group);
    let hint = format!("let them end, then {undo}");
    Err(Rejection::new(Code::PAST_POINT_OF_NO_RETURN, message).hint(hint))
}

/// The rejection of a request id whose first use began other operations.
pub fn batch_id_reused(batch: &str) -> Rejection {
    Rejection::new(
        Code::REQUEST_ID_REUSED,
        format!("request id {batch} was used for other plugins"),
    )
    .hint("use a new --request-id for a new request")
}

/// Combines the rejections of a batch into one error, with the code and hint of the first. It names
/// all rejected plugins.
///
/// # Errors
/// When any operation was rejected.
pub fn combine_rejections(rejections: &[(PluginName, Fault)]) -> Result<(), Fault> {
    let Some((_, first)) = rejections.first() else {
        return Ok(());
    };
    let messages: Vec<_> = rejections
        .iter()
        .map(|(plugin, rejection)| format!("{plugin}: {}", rejection.message))
        .collect();
    Err(Fault::new(
        first.code.clone(),
        format!("{}; no operation was started", messages.join("; ")),
    )
    .hint(first.hint.clone()))
}
