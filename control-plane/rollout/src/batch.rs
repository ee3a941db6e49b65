//! Coordinates a batch: the operations that one command started for several plugins. `siblings` are
//! the other operations of a batch.
//!
//! They wait for each other before the preflight and before each wave, so that a node starts one
//! scratch Kong and reloads once for all of them. They take their last step together, and roll back
//! together.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::spec::{Failure, Purpose};
use kctl_state::state::batch;
use kctl_state::state::changes::progress;
use kctl_state::state::command::Command;
use kctl_state::state::operation::{Operation, OperationStep, Phase, StepKind};

use super::round::PlanningRound;
use super::runbook;
use super::waiting::WaitingOn;

/// Rolls the operation back if a sibling rolls back, even while the operation is waiting.
pub(crate) fn plan_rollback_with_sibling(round: &PlanningRound<'_>) -> Option<Command> {
    let operation = round.operation;
    if operation.phase == Phase::RollingBack || Mutant::BatchInHalves.is_planted() {
        return None;
    }
    let other = batch::rolled_back_sibling(round.state, operation)?;
    let cause = other
        .error
        .as_ref()
        .map(|error| format!(": {} {}", error.code, error.message))
        .unwrap_or_default();
    let message = format!(
        "{} is changed by the same command and rolls back{cause}",
        other.plugin
    );
    let error = Failure::new(Code::BATCH_WENT_BACK, message);
    Some(round.reroute_command(
        Phase::RollingBack,
        Some(error),
        runbook::abort(round.state, operation),
    ))
}

/// Why an install waits before its last step although all its nodes are done. After that step it
/// cannot roll back.
pub(crate) fn check_siblings_ready(round: &PlanningRound<'_>) -> Option<WaitingOn> {
    if Mutant::BatchInHalves.is_planted() {
        return None;
    }
    let other = batch::find_unready_sibling(round.state, round.operation)?;
    let message = format!(
        "this operation finishes together with the one for {}, which is not ready yet",
        other.plugin
    );
    Some(waiting_on_batch(round.operation, message))
}

pub(super) fn waiting_on_batch(operation: &Operation, message: String) -> WaitingOn {
    let since = operation.last_progress_at();
    WaitingOn::new(None, Code::BATCH_BEHIND, message, since)
}

/// Why a preflight or a wave does not begin yet: another operation of the batch is behind. The one
/// that is furthest behind never waits, so one always moves unless it is paused.
pub(crate) fn check_siblings_caught_up(
    round: &PlanningRound<'_>,
    step: &OperationStep,
) -> Option<WaitingOn> {
    let operation = round.operation;
    let is_taken_together = counts_as_wave(operation, step) || step.kind == StepKind::Preflight;
    let has_begun = step.nodes.values().any(|entry| entry.grant.is_some());
    let may_wait = is_taken_together && operation.phase == Phase::Progressing;
    if has_begun || !may_wait {
        return None;
    }

    let own_position = Position::of(operation)?;
    let lagging_sibling = batch::siblings(round.state, operation)
        // Only these can catch up while this operation waits.
        .filter(|other| matches!(other.phase, Phase::Progressing | Phase::Paused))
        .chain(list_removals_undone_together(round))
        .find(|other| Position::of(other).is_some_and(|position| position < own_position))?;
    let message = format!(
        "nodes reload once for this operation and the one for {}, \
         which is still behind (operation {})",
        lagging_sibling.plugin, lagging_sibling.id
    );
    Some(waiting_on_batch(operation, message))
}

/// The undos of removals that one command started with this one. They are no batch, because each
/// succeeds or fails alone. But they too share their preflights and reloads.
fn list_removals_undone_together<'a>(round: &PlanningRound<'a>) -> Vec<&'a Operation> {
    let operation = round.operation;
    if !is_undoing_removal(operation) || operation.policy.purpose == Purpose::Rescue {
        return Vec::new();
    }
    let Some(step) = progress::find_step_of(round.state, operation) else {
        return Vec::new();
    };
    progress::operations_of(round.state, step)
        .filter(|other| other.id != operation.id && other.target == operation.target)
        .filter(|other| is_undoing_removal(other))
        .collect()
}

/// Only the undo of a removal installs a plugin that has no previous release.
fn is_undoing_removal(operation: &Operation) -> bool {
    operation.phase == Phase::Progressing
        && operation.undo_to.is_some()
        && operation.previous.is_none()
}

/// Whether the step is a wave. A `rehearsal_only` operation has none, and deletes its files
/// (`Unstage`) instead. That must wait like a wave, because a sibling's preflight may need the
/// files.
fn counts_as_wave(operation: &Operation, step: &OperationStep) -> bool {
    step.kind.runs_in_waves() || (operation.policy.rehearsal_only && step.kind == StepKind::Unstage)
}

/// How far an operation has got, the earliest first.
#[derive(PartialEq, PartialOrd)]
enum Position {
    /// It places the files, or deletes the configurations.
    Preparing,
    Preflight,
    Wave(u32),
}

impl Position {
    /// Returns `None` once no wave is left.
    fn of(operation: &Operation) -> Option<Self> {
        let current = operation.current_step()?;
        let remaining_steps = &operation.steps[operation.cursor..];
        if !remaining_steps
            .iter()
            .any(|step| counts_as_wave(operation, step))
        {
            return None;
        }
        Some(if counts_as_wave(operation, current) {
            // The `Unstage` step of a rehearsal has the number 0, but stands for the first wave.
            Self::Wave(current.wave.max(1))
        } else if current.kind == StepKind::Preflight {
            Self::Preflight
        } else {
            Self::Preparing
        })
    }
}
