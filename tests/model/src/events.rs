//! Connects the model to the checker: the events that can happen next, and the properties to check.
//!
//! A *spec* is a node's desired state, and an *entity* is a plugin configuration in Kong. One node,
//! the *applier*, *scans* Kong for entities under a lease. [`crate::invariants`] describes the
//! properties `I1` to `End`.

use stateright::{Model, Property};

use crate::cluster::{Kind, Phase};
use crate::command::Command;
use crate::invariants::Invariant;
use crate::mask::{EMPTY, NODES};
use crate::setup::{Goal, Setup};
use crate::world::World;

mod faults;
mod step;

/// One event. A lone number is the index of a node, except in `CommitDelayed`, where it is that of
/// the proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The leader proposes a command, which is committed at once.
    Propose(Command),
    /// The leader or a person proposes a command, which may be committed later.
    Delay(Command),
    /// A delayed proposal is committed.
    CommitDelayed(usize),
    /// A proposal of the former leader is committed.
    CommitStale(Command),
    /// A person's request is committed.
    Request(Command),
    /// Another member becomes the leader, and the former one does not notice.
    Depose,
    /// The newest spec, or the one before it, reaches an agent.
    DeliverSpec {
        node: usize,
        slot: usize,
    },
    /// An agent takes one step towards its spec.
    Act(usize),
    /// An agent sends its report.
    Report(usize),
    /// The newest report, or one from before the agent's last restart, reaches the leader.
    DeliverReport {
        node: usize,
        from_former_boot: bool,
    },
    BeginScan(usize),
    /// The next request of a scan, or its end.
    ContinueScan(usize),
    /// New workers take over.
    SwapWorkers(usize),
    /// Old workers end.
    Drain(usize),
    /// The verification after a reload fails.
    FailVerification(usize),
    /// An agent is killed and restarts.
    Crash(usize),
    /// A node is unreachable for longer than its lease.
    Silence(usize),
    /// The lease of a node that is no longer the applier ends, because nothing renews it.
    ExpireLease(usize),
    Join(usize),
    Decommission(usize),
    Leave(usize),
    /// A user creates an entity through this node.
    Recreate(usize),
}

impl Model for Setup {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        // A path ends at its first violation.
        if world.history.has_violation() {
            return;
        }
        faults::add_decisions(self, world, actions);
        for node in 0..NODES {
            step::add_node_actions(world, node, actions);
            faults::add_faults(world, node, actions);
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        let is_possible = step::apply_action(self, &mut next, action);
        if !is_possible || next == *world {
            return None;
        }
        crate::invariants::check_state(self, &mut next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        // A property is a function pointer and cannot capture a loop variable.
        let mut properties = vec![
            Property::always("I1", |_, world: &World| !world.violates(Invariant::I1)),
            Property::always("I2", |_, world: &World| !world.violates(Invariant::I2)),
            Property::always("I3", |_, world: &World| !world.violates(Invariant::I3)),
            Property::always("I4", |_, world: &World| !world.violates(Invariant::I4)),
            Property::always("I6", |_, world: &World| !world.violates(Invariant::I6)),
            Property::always("I7", |_, world: &World| !world.violates(Invariant::I7)),
            Property::always("I8", |_, world: &World| !world.violates(Invariant::I8)),
            Property::always("I9", |_, world: &World| !world.violates(Invariant::I9)),
            Property::always("I15", |_, world: &World| !world.violates(Invariant::I15)),
            Property::always("End", |_, world: &World| !world.violates(Invariant::End)),
            Property::always(STUCK, |setup: &Self, world: &World| !is_stuck(setup, world)),
        ];
        properties.extend(self.goals.iter().map(|goal| goal_property(*goal)));
        properties
    }
}

/// The name of the violation when no event can move the running operation any more.
pub const STUCK: &str = "Stuck";

fn is_stuck(setup: &Setup, world: &World) -> bool {
    let has_running_operation = world.cluster.lock.is_some();
    if !has_running_operation || world.history.has_violation() {
        return false;
    }
    let mut actions = Vec::new();
    setup.actions(world, &mut actions);
    !actions
        .into_iter()
        .any(|action| setup.next_state(world, action).is_some())
}

fn has_departed_node(world: &World) -> bool {
    world.cluster.gone != EMPTY
}

fn has_ended_as(world: &World, kind: Kind, phase: Phase) -> bool {
    world
        .cluster
        .operations
        .iter()
        .any(|operation| operation.kind == kind && operation.phase == phase)
}

/// The property that some state reaches the goal.
fn goal_property(goal: Goal) -> Property<Setup> {
    let is_reached: fn(&Setup, &World) -> bool = match goal {
        Goal::Installed => |_, world| has_ended_as(world, Kind::Install, Phase::Succeeded),
        Goal::RolledBack => |_, world| has_ended_as(world, Kind::Install, Phase::Failed),
        Goal::Done => |_, world| has_ended_as(world, Kind::Remove, Phase::Succeeded),
        Goal::Aborted => |_, world| {
            has_ended_as(world, Kind::Remove, Phase::Aborted)
                || has_ended_as(world, Kind::Install, Phase::Aborted)
        },
        Goal::Compensated => |_, world| has_ended_as(world, Kind::Remove, Phase::Compensated),
        Goal::RecreatedThenDone => |_, world| {
            world.history.recreated_after_detach
                && has_ended_as(world, Kind::Remove, Phase::Succeeded)
        },
        Goal::LeftThenInstalled => |_, world| {
            has_departed_node(world) && has_ended_as(world, Kind::Install, Phase::Succeeded)
        },
        Goal::LeftThenDone => |_, world| {
            has_departed_node(world) && has_ended_as(world, Kind::Remove, Phase::Succeeded)
        },
        Goal::LeftThenCompensated => |_, world| {
            has_departed_node(world) && has_ended_as(world, Kind::Remove, Phase::Compensated)
        },
        Goal::JoinedThenDone => |_, world| {
            world.history.joined_while_disabling
                && has_ended_as(world, Kind::Remove, Phase::Succeeded)
        },
    };
    Property::sometimes(goal.name(), is_reached)
}
