//! Lists the ordinary events of a node, and applies each event of the model to the world.
//!
//! The checker tries every listed event on a copy of the world, and discards the copy if the event
//! turns out to be impossible. Each fault uses up one unit of the world's `budget`.
//!
//! An *entity* is a configuration of the plugin in Kong, and a *scan* is one pass of an agent over
//! the entities. A *deposed* leader was replaced but still proposes commands. `world.history`
//! collects violated invariants, and facts that the scenario's goals ask about.
//!
//! `check_verdicts` checks the invariant that the leader judges a node only by reports from the
//! registered start of its agent. A [`Mutant`] is a planted bug that the checker must find.

use std::sync::Arc;

use super::Action;
use crate::agent::{self, SpecOutcome};
use crate::cluster::{Kind, StepKind};
use crate::command::Command;
use crate::invariants::{self, Invariant};
use crate::machine::{Activity, Kong, MAX_SPECS_IN_FLIGHT};
use crate::mask::{EMPTY, has, insert, is_subset};
use crate::plan::Inventory;
use crate::setup::{Mutant, Setup};
use crate::spec::Spec;
use crate::world::{Deposed, World};

/// Entities that users create get ids from here on. Lower ids belong to a scenario's first state.
const FIRST_NEW_ENTITY: usize = 2;

/// Adds the next events that a node, its agent and its messages can cause.
pub(super) fn add_node_actions(world: &World, node: usize, actions: &mut Vec<Action>) {
    let machine = &world.machines[node];
    if machine.kong.pending_reload.is_some() {
        actions.push(Action::SwapWorkers(node));
    }
    if machine.kong.old_workers {
        actions.push(Action::Drain(node));
    }
    let has_joined = world.cluster.is_registered(node) || has(world.cluster.gone, node);
    if !has_joined {
        return;
    }

    // An agent takes specs and reports only between two changes of Kong.
    if machine.activity == Activity::Idle {
        let slots =
            (0..MAX_SPECS_IN_FLIGHT).filter(|slot| machine.specs_in_flight[*slot].is_some());
        actions.extend(slots.map(|slot| Action::DeliverSpec { node, slot }));
        if machine.report_in_flight != Some(machine.report()) {
            actions.push(Action::Report(node));
        }
    }
    actions.push(Action::Act(node));
    if machine.disk.spec.task.is_some() && machine.scan.is_none() {
        actions.push(Action::BeginScan(node));
    }
    if machine.scan.is_some() {
        actions.push(Action::ContinueScan(node));
    }
    actions.extend([false, true].map(|from_former_boot| Action::DeliverReport {
        node,
        from_former_boot,
    }));
}

/// Applies an event. Returns whether it was possible; an arm without `return` always is.
pub(super) fn apply_action(setup: &Setup, world: &mut World, action: Action) -> bool {
    match action {
        Action::Propose(command) => {
            invariants::check_verdicts(
                &mut world.history,
                &command,
                &world.cluster,
                &world.inventory,
            );
            return world.commit(setup, &command);
        }
        Action::CommitStale(command) => return commit_stale(setup, world, &command),
        Action::Delay(command) => delay(world, command),
        Action::CommitDelayed(index) => {
            let command = world.delayed.remove(index);
            world.commit(setup, &command);
        }
        // A user aborts an operation, or starts the scenario's next one.
        Action::Request(command) => {
            match &command {
                Command::Abort { .. } => world.budget.aborts -= 1,
                _ => world.requests_made += 1,
            }
            return world.commit(setup, &command);
        }
        Action::Depose => {
            world.budget.depositions -= 1;
            // The new leader starts without reports.
            let inventory = std::mem::replace(&mut world.inventory, Arc::new(Inventory::default()));
            world.deposed = Some(Arc::new(Deposed {
                cluster: world.cluster.clone(),
                inventory,
            }));
        }
        Action::DeliverSpec { node, slot } => return deliver_spec(setup, world, node, slot),
        Action::Act(node) => return step_agent(setup, world, node),
        Action::Report(node) => {
            let machine = &mut world.machines[node];
            machine.report_in_flight = Some(machine.report());
        }
        Action::DeliverReport {
            node,
            from_former_boot,
        } => return world.deliver_report(setup, node, from_former_boot),
        Action::BeginScan(node) => {
            return agent::begin_scan(setup, &mut world.machines[node], world.entities);
        }
        Action::ContinueScan(node) => return step_scan(setup, world, node),
        other => return apply_environment_action(setup, world, other),
    }
    true
}

/// Puts a proposal aside, so that other commands can be committed before it.
fn delay(world: &mut World, command: Command) {
    world.budget.delayed -= 1;
    match &command {
        Command::Abort { .. } => world.budget.aborts -= 1,
        Command::Start { .. } => {}
        // Verdicts are checked against what the leader knows when it proposes them.
        _ => invariants::check_verdicts(
            &mut world.history,
            &command,
            &world.cluster,
            &world.inventory,
        ),
    }
    world.delayed.push(command);
}

/// Hands the agent one of its specs in flight. Returns whether the agent followed it.
fn deliver_spec(setup: &Setup, world: &mut World, node: usize, slot: usize) -> bool {
    let machine = &mut world.machines[node];
    let Some(spec) = machine.specs_in_flight[slot] else {
        return false;
    };
    let outcome = agent::follow_spec(setup, machine, spec);
    if let SpecOutcome::Violates(invariant) = outcome {
        world.history.record_violation(invariant);
    }
    outcome != SpecOutcome::Ignored
}

/// Lets a scan make one request, and checks that it deletes only recorded entities (I9). Returns
/// whether the request was possible.
fn step_scan(setup: &Setup, world: &mut World, node: usize) -> bool {
    let machine = &mut world.machines[node];
    let Some(deleted) = agent::continue_scan(setup, machine, &mut world.entities) else {
        return false;
    };
    let recorded = world
        .cluster
        .operations
        .iter()
        .fold(EMPTY, |all, operation| all | operation.recorded);
    world
        .history
        .require(Invariant::I9, is_subset(deleted, recorded));
    true
}

/// Commits a proposal that the deposed leader based on its outdated view.
fn commit_stale(setup: &Setup, world: &mut World, command: &Command) -> bool {
    let Some(deposed) = world.deposed.clone() else {
        return false;
    };
    invariants::check_verdicts(
        &mut world.history,
        command,
        &deposed.cluster,
        &deposed.inventory,
    );
    world.budget.stale -= 1;
    if world.budget.stale == 0 {
        world.deposed = None;
    }
    world.commit(setup, command)
}

/// Lets an agent take one step, and checks it. Returns whether it had anything to do.
fn step_agent(setup: &Setup, world: &mut World, node: usize) -> bool {
    // An agent sees that entities use the plugin only through its Kong's Admin API.
    let has_admin_api = has(world.cluster.admins, node);
    let in_use = has_admin_api && world.entities != EMPTY;
    let was_proven = world.machines[node].disk.proven;
    let Some(effect) = agent::act(setup, &mut world.machines[node], in_use) else {
        return false;
    };
    invariants::check_agent_step(setup, world, node, effect, was_proven);

    let machine = &mut world.machines[node];
    if world.budget.crashes == 0
        && matches!(
            machine.activity,
            Activity::Wrote(_) | Activity::RollbackWritten
        )
    {
        // Only a crash could separate writing kong.conf from preparing it. If no crash is left in
        // the budget, take both steps at once, so that the checker has fewer states to explore.
        agent::act(setup, machine, in_use);
    }
    true
}

/// Applies an event in Kong, a fault, or a change of the group's nodes.
fn apply_environment_action(setup: &Setup, world: &mut World, action: Action) -> bool {
    match action {
        Action::SwapWorkers(node) => {
            let kong = &mut world.machines[node].kong;
            let Some(listed) = kong.pending_reload.take() else {
                return false;
            };
            // The present workers become old ones. Only those that have the plugin matter.
            kong.old_workers |= kong.loaded;
            kong.loaded = listed;
        }
        Action::Drain(node) => world.machines[node].kong.old_workers = false,
        Action::FailVerification(node) => {
            world.budget.failed_proofs -= 1;
            world.machines[node].activity = Activity::RollingBack;
        }
        Action::Crash(node) => {
            world.budget.crashes -= 1;
            world.machines[node].crash();
            // With this bug, the agent forgets its last spec, and so accepts an older one.
            if setup.has_mutant(Mutant::FenceForgotten) {
                world.machines[node].disk.spec = Spec::default();
            }
        }
        Action::Silence(node) => {
            world.budget.silences -= 1;
            world.machines[node].lose_lease();
            Arc::make_mut(&mut world.inventory).reports[node] = None;
        }
        Action::ExpireLease(node) => world.machines[node].lose_lease(),
        Action::Join(node) => {
            world.budget.joins -= 1;
            if is_removal_disabling(world) {
                world.history.joined_while_disabling = true;
            }
            let boot = world.machines[node].boot;
            world.commit(setup, &Command::Register { node, boot });
        }
        Action::Decommission(node) => {
            world.budget.decommissions -= 1;
            world.machines[node].kong = Kong::default();
            Arc::make_mut(&mut world.inventory).reports[node] = None;
            world.commit(setup, &Command::Decommission { node });
        }
        Action::Leave(node) => {
            world.budget.leaves -= 1;
            return world.commit(setup, &Command::Leave { node });
        }
        // A user creates an entity directly in Kong.
        Action::Recreate(_) => {
            world.budget.recreations -= 1;
            // The remaining budget differs each time, so it makes the id unique.
            let id = FIRST_NEW_ENTITY + usize::from(world.budget.recreations);
            insert(&mut world.entities, id);
            if let Some((_, operation)) = world.cluster.running_operation() {
                world.history.recreated_after_detach |= invariants::has_detached_once(operation);
            }
        }
        _ => return false,
    }
    true
}

/// Whether a removal is at a step in which nodes unload the plugin.
fn is_removal_disabling(world: &World) -> bool {
    let Some((_, operation)) = world.cluster.running_operation() else {
        return false;
    };
    operation.kind == Kind::Remove
        && operation
            .current_step()
            .is_some_and(|step| step.kind == StepKind::Disable)
}
