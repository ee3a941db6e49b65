//! Batches: operations that begin together and succeed together, or not at all.
//!
//! Each operation has its own steps. No install takes its last step before all others of the batch are ready for
//! theirs. Until then, if one rolls back, all do. After that, none can roll back.
//!
//! The operations of one command start in one log entry, `StartBatch`.

use kctl_shared::attention::group_flag;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::PluginName;

use super::command::{Event, LogStamp, Rejection};
use super::lifecycle;
use super::model::ClusterState;
use super::operation::{Operation, OperationKind, Phase, Step, StepKind};
use super::rejections::outdated;

/// Most operations in a batch; one reload should not bring in more.
pub const MAX_BATCH: usize = 32;

pub(super) fn start(
    state: &mut ClusterState,
    at: LogStamp,
    operations: Vec<Operation>,
) -> Result<Vec<Event>, Rejection> {
    let batch = operations.first().and_then(|o| o.batch.clone());
    let alike = batch.is_some() && operations.iter().all(|o| o.batch == batch);
    if !alike || operations.len() > MAX_BATCH {
        let message = format!("a batch is 1 to {MAX_BATCH} operations of the same batch id");
        return Err(Rejection::new(Code::INVALID_OPERATION, message));
    }

    // A retry repeats every request of the batch. If only some are known, the id was reused.
    let known = operations
        .iter()
        .filter(|o| state.requests.contains_key(&o.request_id))
        .count();
    if known > 0 && known < operations.len() {
        return Err(reused(&batch.unwrap_or_default()));
    }

    // Work on a copy, so that one rejected operation leaves no trace of the others.
    let mut next = state.clone();
    let mut events = Vec::new();
    let mut refused = Vec::new();
    let in_step: Vec<_> = operations
        .iter()
        .map(|o| in_step(state, o, &operations))
        .collect();
    for (operation, in_step) in operations.into_iter().zip(in_step) {
        let plugin = operation.plugin.clone();
        match lifecycle::start(&mut next, at, operation, &in_step) {
            Ok(started) => events.extend(started),
            Err(rejection) => refused.push((plugin, rejection)),
        }
    }

    all_or_none(&refused)?;
    *state = next;
    Ok(events)
}

/// The plugins that the batch enables in the same waves as that of `operation`. Only those can change a shared module with it.
fn in_step(state: &ClusterState, operation: &Operation, batch: &[Operation]) -> Vec<PluginName> {
    let waves = |o: &Operation| -> Vec<Vec<_>> {
        let enables = o.steps.iter().filter(|step| step.kind == StepKind::Enable);
        enables
            .map(|step| step.nodes.keys().cloned().collect())
            .collect()
    };
    let own = waves(operation);
    let is_in_step = |o: &&Operation| o.group == operation.group && waves(o) == own;
    let known = batch.iter().filter(|_| state.feature_level >= Level::FOUR);
    known.filter(is_in_step).map(|o| o.plugin.clone()).collect()
}

/// The operations of a batch, running or ended; empty if there is no such batch.
pub fn members<'a>(state: &'a ClusterState, batch: &str) -> impl Iterator<Item = &'a Operation> {
    state
        .operations
        .values()
        .filter(move |o| o.batch.as_deref() == Some(batch))
}

/// The other operations of the same batch, running or ended.
pub fn others<'a>(
    state: &'a ClusterState,
    operation: &'a Operation,
) -> impl Iterator<Item = &'a Operation> {
    // Most operations have no batch; then nothing is searched.
    let all = operation
        .batch
        .iter()
        .flat_map(|batch| members(state, batch));
    all.filter(|o| o.id != operation.id)
}

/// Another operation of the same batch that rolls back or has rolled back. This one has to roll back too.
pub fn rolled_back_sibling<'a>(
    state: &'a ClusterState,
    operation: &'a Operation,
) -> Option<&'a Operation> {
    let back = [
        Phase::RollingBack,
        Phase::Failed,
        Phase::Aborted,
        Phase::Compensated,
    ];
    others(state, operation).find(|o| back.contains(&o.phase))
}

/// Another operation of the same batch that can no longer roll back. Then this one cannot either.
pub fn past_return<'a>(state: &'a ClusterState, operation: &'a Operation) -> Option<&'a Operation> {
    others(state, operation).find(|o| goes_only_forward(o))
}

/// Whether the operation can no longer roll back: it has begun to delete files, or is done.
pub fn goes_only_forward(operation: &Operation) -> bool {
    let in_place = operation.phase == Phase::Progressing && operation.current().is_none();
    in_place || operation.phase == Phase::Succeeded || operation.is_past_return()
}

/// Another operation of the batch that is not ready yet, if this one is about to end the last step of an install.
pub fn behind<'a>(state: &'a ClusterState, operation: &'a Operation) -> Option<&'a Operation> {
    let installs = operation.kind != OperationKind::Remove && operation.phase == Phase::Progressing;
    let lasts = installs && operation.cursor + 1 == operation.steps.len();
    let ready = |o: &Operation| match o.current() {
        None => true,
        Some(step) => {
            o.phase == Phase::Progressing && o.cursor + 1 == o.steps.len() && is_settled(o, step)
        }
    };
    others(state, operation).find(|o| lasts && !o.phase.has_ended() && !ready(o))
}

fn is_settled(operation: &Operation, step: &Step) -> bool {
    step.open_nodes().next().is_none() && operation.stops_at(step).is_none()
}

/// Checks that the operation may continue.
///
/// # Errors
/// `SUPERSEDED` when it has to roll back with another one of its batch.
pub(super) fn goes_on(state: &ClusterState, operation: &Operation) -> Result<(), Rejection> {
    if operation.phase == Phase::RollingBack || Mutant::BatchInHalves.is_planted() {
        return Ok(());
    }
    let Some(other) = rolled_back_sibling(state, operation) else {
        return Ok(());
    };
    Err(outdated(format!(
        "operation {} has to roll back with {} of the same batch",
        operation.id, other.id
    )))
}

/// Checks that the batch allows the operation to roll back.
///
/// # Errors
/// `PAST_POINT_OF_NO_RETURN` when another operation of the batch can no longer roll back.
pub(super) fn check_may_roll_back(
    state: &ClusterState,
    operation: &Operation,
) -> Result<(), Rejection> {
    let Some(other) = past_return(state, operation).filter(|_| !Mutant::BatchInHalves.is_planted())
    else {
        return Ok(());
    };
    let message = format!(
        "operation {} ({}) can no longer roll back, and operation {} belongs to the same batch",
        other.id, other.plugin, operation.id
    );
    Err(
        Rejection::new(Code::PAST_POINT_OF_NO_RETURN, message).hint(format!(
            "let them end, then kctl plugin undo {} --all-nodes{}",
            operation.plugin,
            group_flag(operation.group.as_str())
        )),
    )
}

/// The rejection of a request id whose first use began other operations.
pub fn reused(batch: &str) -> Rejection {
    Rejection::new(
        Code::REQUEST_ID_REUSED,
        format!("request id {batch} was used for other plugins"),
    )
    .hint("use a new --request-id for a new request")
}

/// Combines the rejections of a batch into one error, with the code and hint of the first. It names all rejected
/// plugins.
///
/// # Errors
/// When any operation was rejected.
pub fn all_or_none(refused: &[(PluginName, Fault)]) -> Result<(), Fault> {
    let Some((_, first)) = refused.first() else {
        return Ok(());
    };
    let each: Vec<_> = refused
        .iter()
        .map(|(plugin, why)| format!("{plugin}: {}", why.message))
        .collect();
    Err(Fault::new(
        first.code.clone(),
        format!("{}; no operation was started", each.join("; ")),
    )
    .hint(first.hint.clone()))
}
