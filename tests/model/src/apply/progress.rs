//! Applies the commands that move an operation of the model forward: dispatches, verdicts, barriers
//! and appliers. Most work on a copy of the operation, so that a rejection changes nothing.
//!
//! A *grant* allows a node to act. It is the cluster's generation at that moment, so a new grant
//! outdates all earlier reports. The *applier* is the one node that scans and deletes entities. A
//! [`Mask`] is a bit set, and a [`Mutant`] is a bug that a test plants.
//!
//! An *entity* is a configuration of the plugin in Kong. A removal deletes the entities (`Detach`),
//! unloads the plugin (`Disable`), and deletes its files (`Purge`).

use super::{ApplyResult, Rejected, guard};
use crate::cluster::{Applier, Cluster, Kind, NO_GRANT, Operation, Phase, StepKind, StepPhase};
use crate::mask::{EMPTY, Mask, insert, is_subset, nodes};
use crate::setup::{Mutant, Setup};

/// A copy of the operation, if it is running and its cursor is still at `step`.
pub(super) fn operation_at_step(
    setup: &Setup,
    cluster: &Cluster,
    id: usize,
    step: usize,
) -> Result<Operation, Rejected> {
    let operation = cluster.operations.get(id).ok_or(Rejected)?;
    guard(!operation.phase.has_ended())?;
    guard(operation.cursor == step || setup.has_mutant(Mutant::GuardOnlyAtPropose))?;
    guard(step < operation.steps.len())?;
    Ok(operation.clone())
}

/// Requires that all earlier steps are over, and that those on which a removal relies succeeded.
fn ensure_in_order(setup: &Setup, operation: &Operation, step: usize) -> ApplyResult {
    if setup.has_mutant(Mutant::GuardOnlyAtPropose) {
        return Ok(());
    }
    let earlier_steps = &operation.steps[..step];
    guard(earlier_steps.iter().all(crate::cluster::Step::is_over))?;
    let has_succeeded = |kind: StepKind| {
        let last = earlier_steps.iter().rev().find(|step| step.kind == kind);
        last.is_some_and(|step| step.phase == StepPhase::Done)
    };
    guard(match operation.steps[step].kind {
        StepKind::Disable => has_succeeded(StepKind::Detach),
        StepKind::Purge => has_succeeded(StepKind::Detach) && has_succeeded(StepKind::Disable),
        _ => true,
    })
}

/// Gives each of the nodes a grant to perform the step.
pub(super) fn dispatch(
    setup: &Setup,
    cluster: &mut Cluster,
    id: usize,
    step: usize,
    targets: Mask,
) -> ApplyResult {
    let mut operation = operation_at_step(setup, cluster, id, step)?;
    guard(is_subset(targets, operation.steps[step].unsettled()))?;
    ensure_in_order(setup, &operation, step)?;

    cluster.generation += 1;
    let current = &mut operation.steps[step];
    current.phase = StepPhase::Running;
    nodes(targets).for_each(|node| current.grants[node] = cluster.generation);
    cluster.operations[id] = operation;
    Ok(())
}

/// Records the verdicts on dispatched nodes.
pub(super) fn settle(
    setup: &Setup,
    cluster: &mut Cluster,
    id: usize,
    step: usize,
    verified: Mask,
    failed: Mask,
) -> ApplyResult {
    let mut operation = operation_at_step(setup, cluster, id, step)?;
    let current = &mut operation.steps[step];
    guard(is_subset(verified | failed, current.acting()))?;
    current.verified |= verified;
    current.failed |= failed;

    let all_dropped = current.kind == StepKind::Disable && current.is_settled();
    if all_dropped
        && let Some(applier) = &mut operation.applier
        && !setup.has_mutant(Mutant::FenceByArrival)
    {
        // Until these nodes dropped the plugin, users could create entities through them, and an
        // earlier scan may have missed those. The new grant asks the applier for another scan.
        cluster.generation += 1;
        applier.grant = cluster.generation;
    }
    cluster.operations[id] = operation;
    Ok(())
}

/// Passes the barrier of step `from`, and moves the cursor to the next step.
pub(super) fn advance(setup: &Setup, cluster: &mut Cluster, id: usize, from: usize) -> ApplyResult {
    let mut operation = operation_at_step(setup, cluster, id, from)?;
    let step = &operation.steps[from];
    guard(step.is_settled() && step.failed == EMPTY)?;
    ensure_in_order(setup, &operation, from)?;

    operation.steps[from].phase = StepPhase::Done;
    operation.cursor = from + 1;
    cluster.generation += 1;
    if operation.cursor == operation.steps.len() {
        operation.applier = None;
    }
    cluster.operations[id] = operation;
    Ok(())
}

/// Makes `node` the applier, unless the applier's grant has changed since the proposal.
pub(super) fn assign(
    setup: &Setup,
    cluster: &mut Cluster,
    id: usize,
    node: usize,
    former_grant: u8,
) -> ApplyResult {
    let operation = cluster.operations.get(id).ok_or(Rejected)?;
    guard(operation.kind == Kind::Remove)?;
    guard(!operation.phase.has_ended())?;
    guard(cluster.is_admin(node))?;
    let current_grant = operation.applier.map_or(NO_GRANT, |applier| applier.grant);
    guard(current_grant == former_grant || setup.has_mutant(Mutant::AssignUnchecked))?;

    cluster.generation += 1;
    let operation = &mut cluster.operations[id];
    operation.applier = Some(Applier {
        node,
        grant: cluster.generation,
    });
    insert(&mut operation.appliers, node);

    // The applier performs these steps, so they start without a dispatch.
    let cursor = operation.cursor;
    if let Some(step) = operation.steps.get_mut(cursor)
        && matches!(step.kind, StepKind::Detach | StepKind::Reattach)
    {
        step.phase = StepPhase::Running;
    }
    Ok(())
}

/// Records entities that a scan found, which allows the applier to delete them.
pub(super) fn record(
    setup: &Setup,
    cluster: &mut Cluster,
    id: usize,
    step: usize,
    found: Mask,
) -> ApplyResult {
    let mut operation = operation_at_step(setup, cluster, id, step)?;
    guard(operation.steps[step].kind == StepKind::Detach && operation.phase == Phase::Progressing)?;
    let applier = operation.applier.as_mut().ok_or(Rejected)?;
    cluster.generation += 1;
    // The recorded set has changed. Scans under the former grant prove nothing about the new set,
    // so change the grant.
    applier.grant = cluster.generation;
    operation.recorded |= found;
    cluster.operations[id] = operation;
    Ok(())
}
