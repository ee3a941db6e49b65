//! Keeps the history of a group: one [`ChangeRecord`] for each command.
//!
//! A command with one step commits its part, an operation, a batch or a revision, together with
//! its change ([`recording`]). Every other step takes this path:
//!
//! 1. [`start`] stores the steps, each with the request ids that it will use.
//! 2. Once [`progress`] says that a step is due, the leader makes its requests, as a client would.
//!    By their ids, the resulting operations and revisions join the step, as its parts.
//! 3. [`advance`] records that the step has started, or why the change stops. A change that stops
//!    gets more steps, its *way back*, which take the same path.
//!
//! The ids also make step 2 idempotent, so a new leader just repeats it. [`effects`] says which
//! parts are still in effect.

pub mod effects;
pub mod harm;
pub mod incomplete;
pub mod progress;
pub(super) mod recording;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::suggestion::SuggestedCommand;

use super::command::{Command, Event, LogStamp, Rejection};
use super::model::{ClusterState, Group};
use super::rejections::{id_reused, superseded, unknown_group};
pub use super::stored::changes::{ChangeRecord, ChangeStep};
pub(super) use recording::{record_parts, record_repair};

/// How many of its newest changes a group keeps, with all that their undo needs. Older ones stay
/// while they run, or are being undone.
pub const KEPT_CHANGES: usize = 50;
/// How many automatic repairs it keeps besides. If another tool keeps overwriting configurations,
/// their repairs must not push out the changes that a person may want to undo.
const KEPT_REPAIRS: usize = 10;

pub fn not_found(group: &GroupName, number: u32) -> Fault {
    let message = format!("group {group} has no change {number}, or it is no longer kept");
    Fault::new(Code::REVISION_NOT_FOUND, message)
        .hint(SuggestedCommand::new("history").group(group))
}

/// Finds the number of the change that `new` repeats: one with the same request id, or a running
/// one with the same `intent`, a key that identifies the state that the command asks for.
///
/// # Errors
/// `REQUEST_ID_REUSED`, `GROUP_NOT_FOUND`.
pub fn find_repeated(
    state: &ClusterState,
    group: &GroupName,
    new: &ChangeRecord,
) -> Result<Option<u32>, Rejection> {
    let record = state
        .groups
        .get(group)
        .ok_or_else(|| unknown_group(group))?;
    let mut changes = record.changes.iter();
    let earlier = match changes.rfind(|change| change.request.id == new.request.id) {
        Some(change) if change.request != new.request => return Err(id_reused(&new.request.id)),
        Some(change) => Some(change),
        None => new
            .intent
            .as_ref()
            .and_then(|intent| find_running(state, record, intent)),
    };
    Ok(earlier.map(|change| change.number))
}

/// Finds the change that is still working towards `intent`.
pub fn find_running<'a>(
    state: &ClusterState,
    group: &'a Group,
    intent: &str,
) -> Option<&'a ChangeRecord> {
    group
        .changes
        .iter()
        .filter(|change| change.intent.as_deref() == Some(intent))
        .rfind(|change| progress::is_running(state, group, change))
}

/// Adds a change with steps to start. An undo also stops the change that it takes back.
///
/// The leader planned an undo when that change had `undone_parts` parts. If it has more by now, the
/// plan would miss them, so the undo is rejected.
pub(super) fn start(
    state: &mut ClusterState,
    at: LogStamp,
    who: &str,
    group: &GroupName,
    mut change: ChangeRecord,
    undone_parts: usize,
) -> Result<Vec<Event>, Rejection> {
    let started_event = |change| Event::ChangeStarted {
        group: group.clone(),
        change,
    };
    if let Some(earlier) = find_repeated(state, group, &change)? {
        return Ok(vec![started_event(earlier)]);
    }
    if change.next_step().is_none() {
        return Err(Rejection::new(
            Code::INVALID_OPERATION,
            "a change needs a step to start",
        ));
    }

    let record = state
        .groups
        .get_mut(group)
        .ok_or_else(|| unknown_group(group))?;
    let number = next_number(&record.changes);
    if let Some(undone_number) = change.undoes {
        let undone = find_mut(record, undone_number)
            .filter(|undone| undone.count_parts() == undone_parts)
            .ok_or_else(|| superseded(format!("change {undone_number} has moved on")))?;
        let cause = Fault::new(Code::ABORTED, format!("change {number} undoes it"));
        stop(undone, cause);
    }
    change.number = number;
    change.author = who.to_owned();
    change.at = at.proposed_at;
    record.changes.push(change);
    forget_oldest(state, group);
    Ok(vec![started_event(number)])
}

/// Records that `step` has started, or stops the change before it and appends its `way_back`.
pub(super) fn advance(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    number: u32,
    step: usize,
    failure: Option<Fault>,
    way_back: Vec<ChangeStep>,
) -> Result<Vec<Event>, Rejection> {
    let change = state
        .groups
        .get_mut(group)
        .and_then(|record| find_mut(record, number))
        .filter(|change| change.started == step)
        .filter(|change| change.next_step().is_some() || (change.rolls_back && failure.is_some()))
        .ok_or_else(|| superseded(format!("change {number} is not at step {step}")))?;
    match failure {
        Some(failure) => give_up(change, failure),
        None => change.started += 1,
    }
    if !way_back.is_empty() {
        skip_pending_steps(change);
        for step in way_back {
            change.push_step(group, step);
        }
    }
    // Once the last step has started, the file with the steps' `requests` is no longer needed.
    if change.started == change.steps.len() {
        change.requests = None;
    }
    // Agents no longer take a revision back once its way back has stopped.
    if change.undo_failure.is_some() {
        state.mark_specs_changed(at);
    }
    Ok(vec![Event::ChangeAdvanced {
        group: group.clone(),
        change: number,
    }])
}

/// Stops the change, or its way back if it is on that. No way back begins afterwards.
pub(super) fn give_up(change: &mut ChangeRecord, failure: Fault) {
    if !change.way_back().is_empty() {
        skip_pending_steps(change);
        change.undo_failure = Some(failure);
    } else if std::mem::take(&mut change.rolls_back) {
        change.requests = None;
        change.failure.get_or_insert(failure);
    } else {
        stop(change, failure);
    }
}

fn skip_pending_steps(change: &mut ChangeRecord) {
    for step in &mut change.steps[change.started..] {
        // The leader makes a step's requests before it records the start.
        step.is_skipped = !step.has_parts();
    }
    change.started = change.steps.len();
}

/// Keeps the command's own steps from starting, by dropping the file with their `requests`.
fn stop(change: &mut ChangeRecord, failure: Fault) {
    let had_steps_left = change.requests.take().is_some();
    if had_steps_left {
        change.failure = Some(failure);
    }
}

/// Rejects the request of a step whose change has stopped while the request was under way.
pub(super) fn ensure_not_stopped(state: &ClusterState, command: &Command) -> Result<(), Rejection> {
    let (group, request_id) = match command {
        Command::StartOperation { operation } => (&operation.group, operation.command_id()),
        Command::StartBatch { operations } if !operations.is_empty() => {
            (&operations[0].group, operations[0].command_id())
        }
        Command::SetConfigs { group, revision } => (group, revision.request.id.as_str()),
        _ => return Ok(()),
    };
    let changes = state
        .groups
        .get(group)
        .into_iter()
        .flat_map(|group| &group.changes);
    for change in changes.filter(|change| change.failure.is_some()) {
        let mut steps = change.steps.iter();
        let is_stopped = |step: &ChangeStep| step.takes_back.is_none() || step.is_skipped;
        if steps.any(|step| is_stopped(step) && step.request_ids.contains(request_id)) {
            return Err(superseded(format!("change {} has stopped", change.number)));
        }
    }
    Ok(())
}

fn next_number(changes: &[ChangeRecord]) -> u32 {
    changes.last().map_or(0, |last| last.number) + 1
}

pub(super) fn find_mut(group: &mut Group, number: u32) -> Option<&mut ChangeRecord> {
    group
        .changes
        .iter_mut()
        .rfind(|change| change.number == number)
}

/// Enforces [`KEPT_CHANGES`] and [`KEPT_REPAIRS`].
fn forget_oldest(state: &mut ClusterState, group: &GroupName) {
    let Some(record) = state.groups.get(group) else {
        return;
    };
    let (repairs, others): (Vec<_>, Vec<_>) = record
        .changes
        .iter()
        .rev()
        .partition(|change| change.is_automatic_repair());
    let forgotten: Vec<u32> = others
        .into_iter()
        .skip(KEPT_CHANGES)
        .chain(repairs.into_iter().skip(KEPT_REPAIRS))
        .filter(|change| !is_in_use(state, record, change))
        .map(|change| change.number)
        .collect();
    if let Some(record) = state.groups.get_mut(group) {
        record
            .changes
            .retain(|change| !forgotten.contains(&change.number));
    }
}

/// Whether the change has a step to start, a running operation or a watch, or is being undone.
///
/// Waiting for Kong to get a revision does not count. Later revisions include that one, and the
/// history of a group whose Kong is down must not grow without a limit.
fn is_in_use(state: &ClusterState, group: &Group, change: &ChangeRecord) -> bool {
    let has_live_operation = change
        .operations()
        .filter_map(|id| state.operations.get(id))
        .any(|operation| !operation.phase.has_ended());
    let is_being_undone = group
        .changes
        .iter()
        .any(|undo| undo.undoes == Some(change.number) && undo.next_step().is_some());
    let may_go_back = change.rolls_back
        && change
            .revisions()
            .filter_map(|number| group.configs.revision(number))
            .any(|revision| revision.is_watched() || revision.harm().is_some());
    change.next_step().is_some() || has_live_operation || may_go_back || is_being_undone
}
