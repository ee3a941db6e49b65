//! Applies the commands that change the course of an operation in the model, or end it.
//!
//! A reroute or an abort never rewinds the cursor. It skips the remaining steps and appends new
//! ones. A [`Mask`] is a bit set of nodes, and a [`Mutant`] is a bug that a test plants.

use super::progress::operation_at_step;
use super::{ApplyResult, Rejected, guard};
use crate::cluster::{Cluster, Kind, Operation, Phase, Step, StepKind, StepPhase};
use crate::mask::{EMPTY, Mask, is_subset, nodes};
use crate::setup::{Mutant, Setup};

/// Stops at step `from` and continues with `steps`.
fn replace_remaining_steps(operation: &mut Operation, from: usize, steps: &[Step]) {
    operation.steps[from].phase = StepPhase::Failed;
    operation.steps[from + 1..]
        .iter_mut()
        .for_each(|step| step.phase = StepPhase::Skipped);
    operation.cursor = operation.steps.len();
    operation.steps.extend(steps);
}

/// Whether the `rollback` steps include every staying node that the operation has dispatched. More
/// nodes may have been dispatched since the steps were proposed.
fn is_valid_rollback(
    setup: &Setup,
    staying: Mask,
    operation: &Operation,
    rollback: &[Step],
) -> bool {
    if setup.has_mutant(Mutant::RollbackUnchecked) {
        return true;
    }
    let restored = members_of(rollback, StepKind::Restore);
    match operation.kind {
        Kind::Install => {
            let enabled = operation.dispatched_in(&[StepKind::Enable]) & staying;
            let staged = operation.dispatched_in(&[StepKind::Stage, StepKind::Enable]) & staying;
            let unstaged = members_of(rollback, StepKind::Unstage);
            is_subset(enabled, restored) && is_subset(staged, unstaged)
        }
        Kind::Remove => {
            let disabled = operation.dispatched_in(&[StepKind::Disable]) & staying;
            is_subset(disabled, restored)
        }
    }
}

fn members_of(steps: &[Step], kind: StepKind) -> Mask {
    steps
        .iter()
        .filter(|step| step.kind == kind)
        .fold(EMPTY, |members, step| members | step.members)
}

/// Continues with other steps: a removal detaches again, or a failed install rolls back.
pub(super) fn reroute(
    setup: &Setup,
    cluster: &mut Cluster,
    id: usize,
    from: usize,
    is_rollback: bool,
    steps: &[Step],
) -> ApplyResult {
    let mut operation = operation_at_step(setup, cluster, id, from)?;
    let staying = cluster.staying();
    guard(operation.phase == Phase::Progressing && !steps.is_empty())?;
    match operation.kind {
        Kind::Remove if !is_rollback => guard(!operation.is_irreversible())?,
        Kind::Install if is_rollback => {
            guard(is_valid_rollback(setup, staying, &operation, steps))?
        }
        _ => return Err(Rejected),
    }

    replace_remaining_steps(&mut operation, from, steps);
    if is_rollback {
        operation.phase = Phase::RollingBack;
    } else {
        nodes(staying).for_each(|node| super::add_to_open_steps(setup, &mut operation, node));
    }
    super::drop_departed_nodes(setup, staying, &mut operation);
    cluster.generation += 1;
    cluster.operations[id] = operation;
    Ok(())
}

/// Aborts an operation. An install restores the former state, and so does a removal until it
/// deletes files.
pub(super) fn abort(
    setup: &Setup,
    cluster: &mut Cluster,
    id: usize,
    from: usize,
    steps: &[Step],
) -> ApplyResult {
    let mut operation = operation_at_step(setup, cluster, id, from)?;
    guard(operation.phase == Phase::Progressing)?;
    guard(!operation.is_irreversible() || setup.has_mutant(Mutant::AbortAfterUnloadBarrier))?;
    guard(is_valid_rollback(
        setup,
        cluster.staying(),
        &operation,
        steps,
    ))?;
    // A removal that has changed nothing ends at once. Any other abort needs steps that undo it.
    let nothing_done = operation.kind == Kind::Remove && operation.is_untouched();
    guard(nothing_done == steps.is_empty())?;

    cluster.generation += 1;
    operation.aborted = true;
    if nothing_done {
        operation.steps[from..]
            .iter_mut()
            .for_each(|step| step.phase = StepPhase::Skipped);
        operation.cursor = operation.steps.len();
    } else {
        replace_remaining_steps(&mut operation, from, steps);
        operation.phase = Phase::RollingBack;
        // The applier's task changes, so its earlier scans must not count.
        if let Some(applier) = &mut operation.applier {
            applier.grant = cluster.generation;
        }
        super::drop_departed_nodes(setup, cluster.staying(), &mut operation);
    }
    cluster.operations[id] = operation;
    if nothing_done {
        end(cluster, id, Phase::Aborted);
    }
    Ok(())
}

pub(super) fn finish(cluster: &mut Cluster, id: usize, phase: Phase) -> ApplyResult {
    let operation = cluster.operations.get(id).ok_or(Rejected)?;
    guard(!operation.phase.has_ended() && operation.cursor == operation.steps.len())?;
    guard(phase == final_phase(operation))?;
    cluster.generation += 1;
    end(cluster, id, phase);
    Ok(())
}

/// The phase in which an operation ends once all its steps are over.
pub fn final_phase(operation: &Operation) -> Phase {
    if operation.phase != Phase::RollingBack {
        return Phase::Succeeded;
    }
    match operation.kind {
        Kind::Remove => Phase::Compensated,
        Kind::Install if operation.aborted => Phase::Aborted,
        Kind::Install => Phase::Failed,
    }
}

/// Ends an operation: updates whether the plugin is installed, and releases its lock.
fn end(cluster: &mut Cluster, id: usize, phase: Phase) {
    let operation = &mut cluster.operations[id];
    operation.phase = phase;
    operation.applier = None;
    if phase == Phase::Succeeded {
        cluster.installed = operation.kind == Kind::Install;
    }
    cluster.idle_grant = cluster.generation;
    if cluster.lock == Some(id) {
        cluster.lock = None;
    }
}
