//! The invariants of invariants.md, as far as the model can state them. Violations are kept in
//! the state, so that the checker finds the shortest path to them.
//!
//! A removal passes the *detach barrier* once the entities are deleted, the *Admin API fence* once
//! no Admin API has the plugin, and the *unload barrier* once no worker has it. Its steps are
//! `Detach`, `Disable` (unload) and `Purge` (delete the files). An *entity* is a configuration of
//! the plugin in Kong, which is *recorded* in the log before its deletion. A node is *staying* if
//! it is registered and not leaving.
//!
//! - **I1** Files are deleted only if nothing on the node needs them, and only while an install is
//!   rolled back or after the unload barrier. By then no node of the group runs the plugin.
//! - **I2** No kong.conf drops the plugin before the detach barrier, except to roll back an
//!   unverified change or an install. Nodes without an Admin API drop it last. No entity exists at
//!   the Admin API fence or at the unload barrier, and none is created after that barrier.
//! - **I3** A kong.conf lists the plugin only if its files are there.
//! - **I4** Committed results stay: steps that are over stay over, and ended operations stay ended.
//! - **I6** At most one operation runs, and it has the lock.
//! - **I7** No step begins before all earlier steps are over. What a barrier states is true on
//!   every node that it names.
//! - **I8** The generation that an agent follows never decreases. One generation has one spec.
//! - **I9** Only recorded entities are deleted.
//! - **I15** Reports from before an agent's restart or from a decommissioned node complete no
//!   barrier. A leaving node is not dispatched. A node that is forgotten with proof has nothing
//!   left.
//! - **Stuck** Every running operation can still move. Whether it ends in time is not checked.
//! - **End** The result of an operation is true: the plugin is gone, installed, or as before with
//!   every entity.
//!
//! Not checked here: I5, because the model has no migrations; I10 to I14 and I16, because they are
//! about bytes, clocks and several plugins, which the model does not have either.

mod state;

use crate::cluster::{Cluster, Kind, Operation, Phase, Step, StepKind, StepPhase};
use crate::command::Command;
use crate::machine::Machine;
use crate::mask::{EMPTY, is_subset, nodes, overlaps};
use crate::world::World;

pub(crate) use state::{check_agent_step, check_state, check_verdicts};

/// The invariants that the module's header describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    I1,
    I2,
    I3,
    I4,
    I6,
    I7,
    I8,
    I9,
    I15,
    End,
}

impl Invariant {
    pub const ALL: [Self; 10] = [
        Self::I1,
        Self::I2,
        Self::I3,
        Self::I4,
        Self::I6,
        Self::I7,
        Self::I8,
        Self::I9,
        Self::I15,
        Self::End,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::I1 => "I1",
            Self::I2 => "I2",
            Self::I3 => "I3",
            Self::I4 => "I4",
            Self::I6 => "I6",
            Self::I7 => "I7",
            Self::I8 => "I8",
            Self::I9 => "I9",
            Self::I15 => "I15",
            Self::End => "End",
        }
    }
}

/// Observations along a path that its last state does not show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct History {
    /// A bit for each violated invariant.
    pub violations: u16,
    /// An entity was re-created after the detach barrier.
    pub recreated_after_detach: bool,
    /// A node joined while the plugin was being disabled.
    pub joined_while_disabling: bool,
}

impl History {
    /// Records a violation of the invariant unless the condition holds.
    pub fn require(&mut self, invariant: Invariant, holds: bool) {
        if !holds {
            self.record_violation(invariant);
        }
    }

    pub fn record_violation(&mut self, invariant: Invariant) {
        self.violations |= 1 << invariant as u16;
    }

    pub fn has_violation(&self) -> bool {
        self.violations != 0
    }
}

/// Checks a command that was committed and accepted. `world` is the state after it.
pub fn check_command(world: &mut World, before: &Cluster, command: &Command) {
    let cluster = world.cluster.clone();
    let mut history = world.history;
    history.require(Invariant::I4, keeps_results(before, &cluster));
    match command {
        Command::Register { node, boot } => {
            history.require(Invariant::I15, *boot >= before.boots[*node])
        }
        Command::Dispatch {
            operation,
            step,
            nodes,
        } => {
            history.require(Invariant::I15, is_subset(*nodes, cluster.staying()));
            history.require(
                Invariant::I7,
                may_begin(&cluster.operations[*operation], *step),
            );
        }
        Command::Settle { verified, .. } => {
            history.require(Invariant::I15, is_subset(*verified, cluster.staying()));
        }
        Command::Forget { node } => {
            history.require(Invariant::I15, world.machines[*node].is_clean());
        }
        Command::Advance { operation, from } => {
            check_barrier(&mut history, world, &cluster.operations[*operation], *from);
        }
        Command::Finish { operation, .. } => {
            let operation = &cluster.operations[*operation];
            history.require(Invariant::End, is_result_true(world, operation));
        }
        _ => {}
    }
    world.history = history;
}

/// Whether it is this step's turn, and the barriers that it depends on have passed.
fn may_begin(operation: &Operation, step: usize) -> bool {
    let is_next = operation.steps[..step].iter().all(Step::is_over) && operation.cursor == step;
    let is_detached = operation.has_passed(StepKind::Detach);
    match operation.steps[step].kind {
        StepKind::Disable => is_next && is_detached,
        StepKind::Purge => is_next && is_detached && operation.has_passed(StepKind::Disable),
        _ => is_next,
    }
}

/// Whether every result that was committed in `before` is still there.
fn keeps_results(before: &Cluster, after: &Cluster) -> bool {
    let mut operations = before.operations.iter().zip(&after.operations);
    before.operations.len() <= after.operations.len()
        && before.generation <= after.generation
        && operations.all(|(old, new)| operation_keeps_results(old, new))
}

fn operation_keeps_results(old: &Operation, new: &Operation) -> bool {
    if old.phase.has_ended() && old.phase != new.phase {
        return false;
    }
    for (old_step, new_step) in old.steps.iter().zip(&new.steps) {
        if old_step.is_over() && old_step.phase != new_step.phase {
            return false;
        }
    }
    is_subset(old.recorded, new.recorded)
}

/// Whether a node really is in the state that a step was to bring about.
fn has_completed(machine: &Machine, operation: Kind, step: StepKind) -> bool {
    match step {
        StepKind::Stage => machine.has_files,
        StepKind::Enable => machine.kong.loaded,
        // Undoing a removal loads the plugin again; undoing an install unloads it.
        StepKind::Restore if operation == Kind::Remove => machine.kong.loaded,
        StepKind::Restore | StepKind::Disable => !machine.kong.loaded,
        StepKind::Purge | StepKind::Unstage => machine.is_clean(),
        StepKind::Detach | StepKind::Reattach => true,
    }
}

/// Checks that the barrier at the end of step `from` was right to pass.
fn check_barrier(history: &mut History, world: &World, operation: &Operation, from: usize) {
    let cluster = &world.cluster;
    let step = &operation.steps[from];
    for node in nodes(step.verified & cluster.staying()) {
        history.require(
            Invariant::I7,
            has_completed(&world.machines[node], operation.kind, step.kind),
        );
    }
    if step.kind != StepKind::Disable {
        return;
    }

    let Some(next) = operation.steps.get(from + 1) else {
        return;
    };
    let is_unload_barrier = next.kind == StepKind::Purge;
    let is_admin_fence =
        overlaps(step.members, cluster.admins) && !overlaps(next.members, cluster.admins);
    if is_unload_barrier {
        history.require(Invariant::I2, world.entities == EMPTY);
        for node in nodes(cluster.staying() & operation.members()) {
            history.require(Invariant::I1, !world.machines[node].kong.runs_plugin());
        }
    } else if is_admin_fence {
        // A node that has joined since may accept entities until its own step is over.
        let accepts_entities =
            nodes(cluster.staying() & cluster.admins).any(|node| world.machines[node].kong.loaded);
        history.require(Invariant::I2, world.entities == EMPTY || accepts_entities);
    }
}

/// Whether the nodes and entities are in the state that the operation's final phase claims.
fn is_result_true(world: &World, operation: &Operation) -> bool {
    let staying = world.cluster.staying();
    let is_loaded = |node: usize| world.machines[node].kong.loaded;
    match (operation.phase, operation.kind) {
        (Phase::Succeeded, Kind::Remove) | (Phase::Failed | Phase::Aborted, Kind::Install) => {
            nodes(staying).all(|node| world.machines[node].is_clean())
        }
        // A node that joins after the last step gets the plugin outside of the operation.
        (Phase::Succeeded, Kind::Install) => nodes(operation.members() & staying).all(is_loaded),
        // An aborted removal must have restored the entities and the plugin.
        (Phase::Compensated, _) => {
            let disabled_nodes = operation.dispatched_in(&[StepKind::Disable]) & staying;
            is_subset(operation.recorded, world.entities) && nodes(disabled_nodes).all(is_loaded)
        }
        _ => true,
    }
}

/// The operation that explains the plugin's present state: the running one, or the last one that
/// ended.
pub(crate) fn latest_operation(cluster: &Cluster) -> Option<&Operation> {
    cluster
        .running_operation()
        .map(|(_, operation)| operation)
        .or_else(|| cluster.operations.last())
}

/// Whether the detach barrier has ever passed, even if the removal had to detach again.
pub(crate) fn has_detached_once(operation: &Operation) -> bool {
    operation
        .steps
        .iter()
        .any(|step| step.kind == StepKind::Detach && step.phase == StepPhase::Done)
}
