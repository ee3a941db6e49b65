//! Checks the model's invariants after each step of an agent, at each verdict, and in every state.
//!
//! - I1: files stay while anything may need them.
//! - I2: a removal keeps its order: entities, nodes with an Admin API, other nodes, files.
//! - I3: kong.conf lists the plugin only if its files are there.
//! - I6: at most one operation runs, and it has the lock.
//! - I15: stale reports prove nothing.
//!
//! A check returns nothing: it records each violation in the world's [`History`]. An *entity* is a
//! configuration of the plugin in Kong, and a removal has *detached* once it has deleted them all.
//!
//! Sets of nodes are bit masks: `staying` has the registered nodes that are not leaving, `admins`
//! those with an Admin API, and `setup.initial_nodes` those that were there from the start.

use super::{History, Invariant, has_detached_once, latest_operation};
use crate::agent::Effect;
use crate::cluster::{Cluster, Kind, Operation, Phase};
use crate::command::Command;
use crate::mask::{EMPTY, has, nodes};
use crate::plan::Inventory;
use crate::setup::Setup;
use crate::spec::node_spec;
use crate::world::World;

/// Checks a step of the agent of `node`. `was_proven` says whether the agent had verified the
/// plugin as loaded before the step.
pub fn check_agent_step(
    setup: &Setup,
    world: &mut World,
    node: usize,
    effect: Effect,
    was_proven: bool,
) {
    let cluster = world.cluster.clone();
    if !has(cluster.staying(), node) {
        // A leaving node need not wait for the group. Only its own Kong must be done with the
        // files.
        if effect == Effect::Deleted && world.machines[node].kong.needs_files() {
            world.history.record_violation(Invariant::I1);
        }
        return;
    }

    let mut history = world.history;
    match (effect, latest_operation(&cluster)) {
        (Effect::Unlisted { by_rollback }, Some(operation)) => {
            // An agent may always take back a change that it has not verified.
            let never_proven = by_rollback && !was_proven;
            history.require(
                Invariant::I2,
                never_proven || may_unlist(setup, world, &cluster, operation, node),
            );
        }
        (Effect::Deleted, Some(operation)) => {
            history.require(
                Invariant::I1,
                may_delete_files(world, &cluster, operation, node),
            );
        }
        (Effect::Nothing, _) => {}
        // Without an operation, nothing may be removed.
        (Effect::Unlisted { .. }, None) => history.record_violation(Invariant::I2),
        (Effect::Deleted, None) => history.record_violation(Invariant::I1),
    }
    world.history = history;
}

/// Whether the node may take the plugin out of its kong.conf now.
fn may_unlist(
    setup: &Setup,
    world: &World,
    cluster: &Cluster,
    operation: &Operation,
    node: usize,
) -> bool {
    // An install drops the plugin only if it is rolled back.
    if operation.kind == Kind::Install {
        return matches!(
            operation.phase,
            Phase::RollingBack | Phase::Failed | Phase::Aborted
        );
    }

    // In a removal, the entities go first, and then the nodes with an Admin API.
    if !has_detached_once(operation) {
        return false;
    }
    if has(setup.admins, node) {
        return true;
    }
    // Any other node must wait for those, but not for one that joined during the removal.
    let original_admins = setup.admins & setup.initial_nodes & cluster.staying();
    nodes(original_admins).all(|admin| !world.machines[admin].kong.loaded)
}

/// Whether the node may delete the plugin's files now.
fn may_delete_files(world: &World, cluster: &Cluster, operation: &Operation, node: usize) -> bool {
    if world.machines[node].kong.needs_files() {
        return false;
    }
    if operation.kind == Kind::Install {
        return operation.phase != Phase::Succeeded;
    }
    // A removal must have reached its last step, and no other node may still run the plugin.
    let mut others = nodes(cluster.staying()).filter(|n| *n != node);
    operation.is_irreversible() && others.all(|n| !world.machines[n].kong.runs_plugin())
}

/// Checks that a proposal's verdicts are based on reports of each agent's registered start.
pub fn check_verdicts(
    history: &mut History,
    command: &Command,
    cluster: &Cluster,
    inventory: &Inventory,
) {
    if let Command::Settle { verified, .. } = command {
        for node in nodes(*verified) {
            let reported_boot = inventory.reports[node].map(|report| report.boot);
            history.require(Invariant::I15, cluster.is_registered(node));
            history.require(Invariant::I15, reported_boot == Some(cluster.boots[node]));
        }
    }
}

/// Checks the present state.
pub fn check_state(setup: &Setup, world: &mut World) {
    let cluster = world.cluster.clone();
    let mut history = world.history;
    for machine in world.machines.iter().filter(|machine| !machine.has_files) {
        history.require(Invariant::I1, !machine.kong.needs_files());
        history.require(Invariant::I3, !machine.kong.in_conf);
    }

    let running_count = cluster
        .operations
        .iter()
        .filter(|operation| !operation.phase.has_ended())
        .count();
    let is_locked = cluster
        .running_operation()
        .is_some_and(|(_, operation)| !operation.phase.has_ended());
    history.require(Invariant::I6, running_count == usize::from(is_locked));

    if let Some((_, operation)) = cluster.running_operation()
        && operation.kind == Kind::Remove
    {
        // Until the entities are deleted, every node must keep the plugin.
        if !has_detached_once(operation) {
            for node in nodes(cluster.staying()) {
                history.require(Invariant::I2, node_spec(setup, &cluster, node).enabled);
            }
        }
        // Once files are being deleted, no entity may exist.
        history.require(
            Invariant::I2,
            !operation.is_irreversible() || world.entities == EMPTY,
        );
    }
    world.history = history;
}
