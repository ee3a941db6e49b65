//! The model's state machine: applies a committed command to the replicated state.
//!
//! A command may be committed long after it was proposed, so *guards* check it against the current
//! state. The model has every guard of the product's `apply`, and a [`Mutant`] switches one off.
//! This file handles nodes and the start of an operation.
//!
//! Sets of nodes are bit masks. The `generation` grows with each command that changes a spec.
//!
//! An operation is a list of steps, and a step is *open* until it is over. A *grant* is the
//! generation at which a node was told to act. The *applier* is the node that scans Kong for the
//! plugin's configurations during a removal. A node is *staying* if it is registered and not
//! leaving.

mod progress;
pub mod reroute;

use crate::cluster::{Cluster, Kind, NO_GRANT, Operation, Phase, Step, StepKind, UNREGISTERED};
use crate::command::Command;
use crate::mask::{EMPTY, Mask, bit, has, insert, is_subset, nodes, overlaps, remove, without};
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
    let is_new = known_boot == UNREGISTERED;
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
    if is_included || setup.has_mutant(Mutant::FrozenMembers) {
        return;
    }

    let kinds: &[StepKind] = match operation.kind {
        Kind::Remove if setup.has_mutant(Mutant::JoinerStraightToActive) => return,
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
            insert(&mut step.members, node);
        }
    }
}

/// Removes the node from the group for good. Nothing waits for it any more.
fn decommission(cluster: &mut Cluster, node: usize) -> ApplyResult {
    ensure_not_last_node(cluster, node)?;
    unregister(cluster, node);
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

/// Removes a leaving node, after it has reported that nothing is left on it.
fn forget(cluster: &mut Cluster, node: usize) -> ApplyResult {
    guard(cluster.is_registered(node))?;
    guard(cluster.is_leaving(node))?;
    unregister(cluster, node);
    Ok(())
}

/// Rejects the command if this is the last node of the running operation.
fn ensure_not_last_node(cluster: &Cluster, node: usize) -> ApplyResult {
    guard(cluster.is_registered(node))?;
    let Some((_, operation)) = cluster.running_operation() else {
        return Ok(());
    };
    // An operation that rolls back or deletes files may end without any node.
    let is_ending = operation.phase == Phase::RollingBack || operation.is_irreversible();
    if is_ending || !has(operation.members(), node) {
        return Ok(());
    }
    let other_members = without(operation.members(), bit(node));
    guard(overlaps(other_members, cluster.staying()))
}

/// Takes the node out of the group and out of all open steps.
fn unregister(cluster: &mut Cluster, node: usize) {
    cluster.boots[node] = UNREGISTERED;
    cluster.leaving[node] = NO_GRANT;
    insert(&mut cluster.gone, node);
    cluster.generation += 1;
    stop_waiting_for(cluster, node);
    // Unlike a leaving node, it also goes from the open steps in which it is verified.
    if let Some(operation) = cluster.running_operation_mut() {
        for step in operation.open_steps_mut() {
            remove(&mut step.members, node);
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
            remove(&mut step.members, node);
        }
    }

    let all_disabled = operation
        .current_step()
        .is_some_and(|step| step.kind == StepKind::Disable && step.is_settled());
    if was_in_current_step
        && all_disabled
        && let Some(applier) = &mut operation.applier
    {
        // Until now, users could configure the plugin through this node. A new grant asks the
        // applier for a new scan.
        applier.grant = generation;
    }
}

/// Keeps only `staying` nodes in the open steps. Others may have left since the steps were
/// proposed.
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
        appliers: EMPTY,
        recorded: EMPTY,
    };
    // Nodes may have joined or left since the proposer expanded the steps.
    for node in nodes(cluster.staying()) {
        add_to_open_steps(setup, &mut operation, node);
    }
    drop_departed_nodes(setup, cluster.staying(), &mut operation);
    cluster.lock = Some(cluster.operations.len());
    cluster.operations.push(operation);
    Ok(())
}
