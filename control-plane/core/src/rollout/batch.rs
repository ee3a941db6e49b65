//! Coordinates the operations of a batch.
//!
//! They wait for each other before the preflight and before each wave, so that a node starts one scratch Kong and reloads
//! once for all of them. They take their last step together, and roll back together.

use kctl_shared::codes::Code;
use kctl_shared::mutant::Mutant;
use kctl_shared::spec::Failure;

use super::{PlanningRound, WaitingOn, runbook};
use crate::state::batch;
use crate::state::command::Command;
use crate::state::operation::{Operation, Phase, Step, StepKind};

/// Rolls the operation back if another one of its batch does, whatever it waits for.
pub(crate) fn follow(round: &PlanningRound<'_>) -> Option<Command> {
    let operation = round.operation;
    if operation.phase == Phase::RollingBack || Mutant::BatchInHalves.is_planted() {
        return None;
    }
    let other = batch::rolled_back_sibling(round.state, operation)?;
    let why = other
        .error
        .as_ref()
        .map(|e| format!(": {} {}", e.code, e.message))
        .unwrap_or_default();
    let message = format!(
        "{} is changed by the same command and rolls back{why}",
        other.plugin
    );
    let error = Failure::new(Code::BATCH_WENT_BACK, message);
    Some(round.reroute(
        Phase::RollingBack,
        Some(error),
        runbook::abort(round.state, operation),
    ))
}

/// Why an install waits before its last step although all its nodes are done. After that step it cannot roll back.
pub(crate) fn last_step(round: &PlanningRound<'_>) -> Option<WaitingOn> {
    let other = batch::behind(round.state, round.operation)
        .filter(|_| !Mutant::BatchInHalves.is_planted())?;
    let message = format!(
        "this operation finishes together with the one for {}, which is not ready yet (operation {})",
        other.plugin, other.id
    );
    Some(waits(round.operation, message))
}

pub(super) fn waits(operation: &Operation, message: String) -> WaitingOn {
    WaitingOn {
        node: None,
        reason: Code::BATCH_BEHIND,
        message,
        since: operation.progressed_at(),
    }
}

/// Why a preflight or a wave does not begin yet: another operation of the batch is behind. The one that is furthest behind never
/// waits, so one always moves unless it is paused.
pub(crate) fn behind(round: &PlanningRound<'_>, step: &Step) -> Option<WaitingOn> {
    let operation = round.operation;
    let is_shared = step.kind.in_waves() || step.kind == StepKind::Preflight;
    let begins = is_shared && step.nodes.values().all(|n| n.grant.is_none());
    let here = place(operation).filter(|_| begins && operation.phase == Phase::Progressing)?;
    let late = batch::others(round.state, operation)
        .filter(|o| {
            matches!(o.phase, Phase::Progressing | Phase::Paused) && !stands_in_line(round, o)
        })
        .find(|o| place(o).is_some_and(|there| there < here))?;
    let message = format!(
        "nodes reload once for this operation and the one for {}, which is still behind (operation {})",
        late.plugin, late.id
    );
    Some(waits(operation, message))
}

/// The wave that the operation is at, 0 before the first one, and whether it is at the preflight; `None` once no wave is left.
fn place(operation: &Operation) -> Option<(u32, bool)> {
    let rest = operation.steps.get(operation.cursor..)?;
    let current = rest.first()?;
    let comes = rest.iter().any(|s| s.kind.in_waves());
    let wave = if current.kind.in_waves() {
        current.wave
    } else {
        0
    };
    comes.then_some((wave, current.kind == StepKind::Preflight))
}

/// Whether the operation may have to wait in line for its applier. A node works on one entity task at a time, and this
/// one has a task of another operation too.
fn stands_in_line(round: &PlanningRound<'_>, operation: &Operation) -> bool {
    let node = |o: &Operation| o.applier.as_ref().map(|a| a.node.clone());
    let detaches = operation
        .current()
        .is_some_and(|s| s.kind == StepKind::Detach);
    detaches
        && node(operation).is_some_and(|here| {
            round
                .state
                .live_operations()
                .any(|o| o.id != operation.id && node(o).as_ref() == Some(&here))
        })
}
