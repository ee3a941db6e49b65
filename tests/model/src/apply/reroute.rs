//! Applies the commands that change the course of an operation in the model, or end it.
//!
//! - The leader *reroutes* an install that has failed, or a removal that has found another entity
//!   (a configuration of the plugin in Kong) after it had deleted them.
//! - A user *aborts* an operation.
//! - The leader *finishes* an operation that has no step left.
//!
//! A reroute or an abort never rewinds the cursor. It skips the remaining steps and appends the
//! command's `steps`. It is rejected unless the cursor is still at step `from`. It edits a copy of
//! the operation, and stores that at the end.
//!
//! A *staying* node is registered and is not leaving the cluster. `cluster.generation` stands for
//! the log index; each command in this file raises it when accepted. A [`Mask`] is a bit set of
//! nodes, and a [`Mutant`] is a bug that a test plants. `guard` rejects the command unless its
//! condition holds.

use super::progress::operation_at_step;
use super::{ApplyResult, Rejected, guard};
use crate::cluster::{Cluster, Kind, Operation, Phase, Step, StepKind, StepPhase};
use crate::mask::{EMPTY, Mask, is_subset, nodes};
use crate::setup::{Mutant, Setup};

/// Stops at step `from` and continues with `steps`.
fn replace_remaining_steps(operation: &mut Operation, from: usize, steps: &[Step]) {
    operation.steps[from].phase = StepPhase::Failed;
    skip_steps_from(operation, from + 1);
    operation.steps.extend(steps);
}

/// Skips step `first` and all later ones, and moves the cursor past them.
fn skip_steps_from(operation: &mut Operation, first: usize) {
    for step in &mut operation.steps[first..] {
        step.phase = StepPhase::Skipped;
    }
    operation.cursor = operation.steps.len();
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
    let restored = nodes_in_steps(rollback, StepKind::Restore);
    match operation.kind {
        Kind::Install => {
            let enabled = operation.dispatched_in(&[StepKind::Enable]) & staying;
            let staged = operation.dispatched_in(&[StepKind::Stage, StepKind::Enable]) & staying;
            let unstaged = nodes_in_steps(rollback, StepKind::Unstage);
            is_subset(enabled, restored) && is_subset(staged, unstaged)
        }
        Kind::Remove => {
            let disabled = operation.dispatched_in(&[StepKind::Disable]) & staying;
            is_subset(disabled, restored)
        }
    }
}

fn nodes_in_steps(steps: &[Step], kind: StepKind) -> Mask {
    steps
        .iter()
        .filter(|step| step.kind == kind)
        .fold(EMPTY, |members, step| members | step.members)
}

/// Continues with other steps. Only an install may roll back this way, and only a removal may
/// continue forward.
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
        Kind::Install => {
            guard(is_rollback)?;
            guard(is_valid_rollback(setup, staying, &operation, steps))?;
            replace_remaining_steps(&mut operation, from, steps);
            operation.phase = Phase::RollingBack;
        }
        // The removal deletes entities again, unless it has begun to delete files.
        Kind::Remove => {
            guard(!is_rollback)?;
            guard(!operation.is_irreversible())?;
            replace_remaining_steps(&mut operation, from, steps);
            // Nodes may have joined since the steps were proposed.
            for node in nodes(staying) {
                super::add_to_open_steps(setup, &mut operation, node);
            }
        }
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

    // A removal that has changed nothing has nothing to undo, and ends at once.
    if operation.kind == Kind::Remove && operation.is_untouched() {
        guard(steps.is_empty())?;
        cluster.generation += 1;
        operation.aborted = true;
        skip_steps_from(&mut operation, from);
        cluster.operations[id] = operation;
        end(cluster, id, Phase::Aborted);
        return Ok(());
    }

    guard(!steps.is_empty())?;
    cluster.generation += 1;
    operation.aborted = true;
    operation.phase = Phase::RollingBack;
    replace_remaining_steps(&mut operation, from, steps);
    // The applier, the node that deletes entities, must stop that now. With a new grant, its
    // reports from before the abort no longer count.
    if let Some(applier) = &mut operation.applier {
        applier.grant = cluster.generation;
    }
    super::drop_departed_nodes(setup, cluster.staying(), &mut operation);
    cluster.operations[id] = operation;
    Ok(())
}

/// Ends an operation whose steps are all over, if the leader has proposed the right `phase`.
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
        // The abort has brought back the plugin and its entities.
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
    // Without a running operation, the nodes' specs carry this grant.
    cluster.idle_grant = cluster.generation;
    if cluster.lock == Some(id) {
        cluster.lock = None;
    }
}
