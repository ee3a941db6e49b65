//! Lists the events that leaders, users and faults can cause next in the model. Each kind of fault
//! can happen only while the scenario's budget for it lasts.
//!
//! Sets of nodes are bit masks. `cluster.lock` is set while an operation runs. The *applier* is the
//! node that deletes the plugin's configurations during a removal, under a lease.

use super::Action;
use crate::agent::accepts_entities;
use crate::cluster::{Kind, Phase};
use crate::command::Command;
use crate::machine::Activity;
use crate::mask::{bit, has, lowest, nodes};
use crate::runbook;
use crate::setup::Setup;
use crate::world::World;

/// Adds the proposals of leaders and the requests of users.
pub(super) fn add_decisions(setup: &Setup, world: &World, actions: &mut Vec<Action>) {
    let budget = world.budget;
    if let Some(command) = world.plan(setup) {
        add_delayed(world, &command, actions);
        actions.push(Action::Propose(command));
    }
    // A leader that was replaced, and does not know it, proposes from its outdated state.
    if budget.stale > 0
        && let Some(command) = world.stale_plan(setup)
    {
        actions.push(Action::CommitStale(command));
    }
    actions.extend((0..world.delayed.len()).map(Action::CommitDelayed));

    if let Some(kind) = setup.requests.get(world.requests_made) {
        let steps = runbook::expand(setup, &world.cluster, *kind);
        let command = Command::Start { kind: *kind, steps };
        let is_idle = world.cluster.lock.is_none();
        let changes_something = match kind {
            Kind::Install => !world.cluster.installed,
            Kind::Remove => world.cluster.installed,
        };
        if is_idle && changes_something {
            add_delayed(world, &command, actions);
            actions.push(Action::Request(command));
        }
    }
    if budget.aborts > 0
        && let Some(command) = abort_command(world)
    {
        add_delayed(world, &command, actions);
        actions.push(Action::Request(command));
    }
    if budget.depositions > 0 && world.cluster.lock.is_some() {
        actions.push(Action::Depose);
    }
}

/// Adds the alternative that a command is not committed at once.
fn add_delayed(world: &World, command: &Command, actions: &mut Vec<Action>) {
    if world.budget.delayed > 0 && !world.delayed.contains(command) {
        actions.push(Action::Delay(command.clone()));
    }
}

/// The command that aborts the running operation, if that is still moving forward.
fn abort_command(world: &World) -> Option<Command> {
    let (id, operation) = world.cluster.running_operation()?;
    if operation.phase != Phase::Progressing || operation.current_step().is_none() {
        return None;
    }
    Some(Command::Abort {
        operation: id,
        from: operation.cursor,
        steps: runbook::rollback(&world.cluster, operation),
    })
}

/// Adds the faults that can happen to a node.
pub(super) fn add_faults(world: &World, node: usize, actions: &mut Vec<Action>) {
    let budget = world.budget;
    let cluster = &world.cluster;
    let machine = &world.machines[node];
    let in_operation = cluster.lock.is_some();
    let is_registered = cluster.is_registered(node);

    if budget.crashes > 0 && is_registered && in_operation {
        actions.push(Action::Crash(node));
    }
    // Nothing renews the lease of an applier that was replaced or has left.
    let is_replaced = world.applier().is_none_or(|applier| applier.node != node);
    if machine.has_lease && in_operation && (is_replaced || !is_registered) {
        actions.push(Action::ExpireLease(node));
    }
    if budget.silences > 0 && is_registered && machine.has_lease && in_operation {
        actions.push(Action::Silence(node));
    }
    // The agent's check after a reload may fail although Kong has reloaded as wanted.
    if budget.failed_proofs > 0
        && let Activity::Reloading(wanted) = machine.activity
        && machine.kong.pending_reload.is_none()
        && machine.kong.loaded == wanted
    {
        actions.push(Action::FailVerification(node));
    }

    // Nodes join in the order of their numbers.
    let known_nodes = cluster.registered() | cluster.gone;
    if budget.joins > 0 && in_operation && bit(node) == lowest(!known_nodes) {
        actions.push(Action::Join(node));
    }
    // The last node with an Admin API stays, because a removal needs an applier.
    let admins = cluster.staying() & cluster.admins;
    let is_last_admin = nodes(admins).count() == 1 && has(admins, node);
    if budget.decommissions > 0 && is_registered && in_operation && !is_last_admin {
        actions.push(Action::Decommission(node));
    }
    if budget.leaves > 0 && is_registered && in_operation && !is_last_admin {
        actions.push(Action::Leave(node));
    }
    // A user configures the plugin again, through any node that is not leaving.
    if budget.recreations > 0
        && has(cluster.staying(), node)
        && in_operation
        && accepts_entities(machine, cluster.admins, node)
    {
        actions.push(Action::Recreate(node));
    }
}
