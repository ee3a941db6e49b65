//! The model's state machine: applies a committed command to the replicated state.
//!
//! A command may be committed long after it was proposed, so *guards* check it against the current
//! state. The model has every guard of the product's `apply`, and a [`Mutant`] switches one off.
//! This file handles nodes and the start of an operation.
//!
//! Sets of nodes are bit masks. The `generation` grows with each command that changes a spec.

mod progress;
pub mod reroute;

use crate::cluster::{Cluster, Kind, Operation, Phase, Step, StepKind};
use crate::command::Command;
use crate::mask::{Mask, bit, has, is_subset};
use crate::setup::{Mutant, Setup};

/// The command was rejected and changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejected;

type ApplyResult = Result<(), Rejected>;

/// Rejects the command unless the condition holds.
fn guard(holds: bool) -> ApplyResult {
    if holds { Ok(()) } else { Err(Rejected) }
}

/// Applies a committed command.
///
/// # Errors
/// [`Rejected`]; the state is unchanged.
pub fn apply(setup: &Setup, cluster: &mut Cluster, command: &Command) -> ApplyResult {
    match command {
        Command::Register { node, boot } => register(setup, cluster, *node, *boot),
        Command::Decommission { node } => decommission(cluster, *node),
        Command::Leave { node } => leave(cluster, *node),
        Command::Forget { node } => forget(cluster, *node),
        Command::Start { kind, steps } => start(setup, cluster, *kind, steps),
        Command::Dispatch {
            operation,
            step,
            nodes,
        } => progress::dispatch(setup, cluster, *operation, *step, *nodes),
        Command::Settle {
            operation,
            step,
            verified,
            failed,
        } => progress::settle(setup, cluster, *operation, *step, *verified, *failed),
        Command::Advance { operation, from } => {
            progress::advance(setup, cluster, *operation, *from)
        }
        Command::Assign {
            operation,
            node,
            former,
        } => progress::assign(setup, cluster, *operation, *node, *former),
        Command::Record {
            operation,
            step,
            entities,
        } => progress::record(setup, cluster, *operation, *step, *entities),
        Command::Reroute {
            operation,
            from,
            is_rollback,
            steps,
        } => reroute::reroute(setup, cluster, *operation, *from, *is_rollback, steps),
        Command::Abort {
            operation,
            from,
            steps,
        } => reroute::abort(setup, cluster, *operation, *from, steps),
        Command::Finish { operation, phase } => reroute::finish(cluster, *operation, *phase),
    }
}

/// Records a start of a node's agent. `boot` counts these starts from 1.
fn register(setup: &Setup, cluster: &mut Cluster, node: usize, boot: u8) -> ApplyResult {
    let known_boot = cluster.boots[node];
    if !setup.has_mutant(Mutant::NoIncarnationCheck) {
        guard(boot >= known_boot)?;
        guard(!has(cluster.gone, node))?;
    }

    cluster.boots[node] = boot;
    let is_new = known_boot == 0;
    if is_new {
        cluster.generation += 1;
        if let Some(operation) = cluster.running_operation_mut() {
            add_to_open_steps(setup, operation, node);
        }
    }
    Ok(())
}

/// Adds a node that joins during an operation to the operation's open steps.
fn add_to_open_steps(setup: &Setup, operation: &mut Operation, node: usize) {
    let is_included = operation
        .steps
        .iter()
        .any(|step| !step.is_over() && has(step.members, node));
    let kinds: &[StepKind] = match operation.kind {
        _ if is_included || setup.has_mutant(Mutant::FrozenMembers) => &[],
        Kind::Remove if setup.has_mutant(Mutant::JoinerStraightToActive) => &[],
        Kind::Install => &[StepKind::Enable],
        Kind::Remove => &[StepKind::Disable, StepKind::Purge],
    };
    // The node joins the last open step of each kind.
    for kind in kinds {
        if let Some(step) = operation
            .steps
            .iter_mut()
            .rev()
            .find(|step| step.kind == *kind && !step.is_over())
        {
            step.members |= bit(node);
        }
    }
}

/// Removes the node from the group for good. Nothing waits for it any more.
fn decommission(cluster: &mut Cluster, node: usize) -> ApplyResult {
    ensure_not_last_node(cluster, node)?;
    remove(cluster, node);
    Ok(())
}

/// Marks the node as leaving. Nothing waits for it, and its spec tells it to remove everything.
fn leave(cluster: &mut Cluster, node: usize) -> ApplyResult {
    guard(!cluster.is_leaving(node))?;
    ensure_not_last_node(cluster, node)?;
    cluster.generation += 1;
    cluster.leaving[node] = cluster.generation;
    stop_waiting_for(cluster, node);
    Ok(())
}

fn forget(cluster: &mut Cluster, node: usize) -> ApplyResult {
    guard(cluster.is_registered(node))?;
    guard(cluster.is_leaving(node))?;
    remove(cluster, node);
    Ok(())
}

/// Rejects the command if this is the last node of the running operation.
fn ensure_not_last_node(cluster: &Cluster, node: usize) -> ApplyResult {
    guard(cluster.is_registered(node))?;
    let Some((_, operation)) = cluster.running_operation() else {
        return Ok(());
    };
    let is_ending = operation.phase == Phase::RollingBack || operation.is_irreversible();
    let other_members = operation.members() & cluster.staying() & !bit(node);
    guard(is_ending || !has(operation.members(), node) || other_members != 0)
}

fn remove(cluster: &mut Cluster, node: usize) {
    cluster.boots[node] = 0;
    cluster.leaving[node] = 0;
    cluster.gone |= bit(node);
    cluster.generation += 1;
    stop_waiting_for(cluster, node);
    if let Some(operation) = cluster.running_operation_mut() {
        for step in operation.open_steps_mut() {
            step.members &= !bit(node);
        }
    }
}

/// Removes the node from the open steps, except from those in which it is verified already.
fn stop_waiting_for(cluster: &mut Cluster, node: usize) {
    let generation = cluster.generation;
    let Some(operation) = cluster.running_operation_mut() else {
        return;
    };
    let was_in_current_step = operation
        .current_step()
        .is_some_and(|step| has(step.members, node));
    for step in operation.open_steps_mut() {
        if !has(step.verified, node) {
            step.members &= !bit(node);
        }
    }

    let all_disabled = operation
        .current_step()
        .is_some_and(|step| step.kind == StepKind::Disable && step.unsettled() == 0);
    if was_in_current_step
        && all_disabled
        && let Some(applier) = &mut operation.applier
    {
        // Until now, users could configure the plugin through this node. A new grant asks the
        // applier for a new scan.
        applier.grant = generation;
    }
}

/// Removes nodes that have left from steps that were expanded before.
fn drop_departed_nodes(setup: &Setup, staying: Mask, operation: &mut Operation) {
    if !setup.has_mutant(Mutant::LeaverAskedAgain) {
        for step in operation.open_steps_mut() {
            step.members &= staying;
        }
    }
}

fn start(setup: &Setup, cluster: &mut Cluster, kind: Kind, steps: &[Step]) -> ApplyResult {
    guard(cluster.lock.is_none())?;
    // Only an installed plugin can be removed, and only a missing one installed.
    guard(cluster.installed == (kind == Kind::Remove))?;
    let registered = cluster.registered();
    guard(steps.iter().all(|step| is_subset(step.members, registered)))?;

    let mut operation = Operation {
        kind,
        phase: Phase::Progressing,
        aborted: false,
        steps: steps.to_vec(),
        cursor: 0,
        applier: None,
        appliers: 0,
        recorded: 0,
    };
    // Nodes may have joined or left since the proposer expanded the steps.
    for node in crate::mask::nodes(cluster.staying()) {
        add_to_open_steps(setup, &mut operation, node);
    }
    drop_departed_nodes(setup, cluster.staying(), &mut operation);
    cluster.lock = Some(cluster.operations.len());
    cluster.operations.push(operation);
    Ok(())
}
