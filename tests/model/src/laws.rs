//! The invariants of ARCHITECTURE.md, as far as the model can state them. Violations are kept in the state, so that the
//! checker finds the shortest path to them.
//!
//! - **I1** Files are deleted only if nothing on the node needs them, and only while an install is rolled back or after
//!   barrier B2. By then no node of the group runs the plugin.
//! - **I2** No directive drops the plugin before barrier B1, except to roll back an unverified change or an
//!   install. Nodes without an Admin API drop it last. When the fences are passed no entity exists, and none is created
//!   after barrier B2.
//! - **I3** A directive lists the plugin only if its files are there.
//! - **I4** Committed results stay: steps that are over stay over, and ended operations stay ended.
//! - **I6** At most one operation runs, and it has the lock.
//! - **I7** No step begins before all earlier steps are over. What a barrier states is true on every node that it
//!   names.
//! - **I8** The generation that an agent follows never decreases. One generation has one spec.
//! - **I9** Only recorded entities are deleted.
//! - **I15** Reports from before an agent's restart or from a decommissioned node complete no barrier. A leaving node
//!   is not dispatched. A node that is forgotten with proof has nothing left.
//! - **Stuck** Every running operation can still move. Whether it ends in time is not checked.
//! - **End** The result of an operation is true: the plugin is gone, installed, or as before with every entity.
//!
//! Not checked here: I5, because the model has no migrations; I10 to I14 and I16, because they are about bytes, clocks
//! and several plugins, which the model does not have either.

mod state;

use crate::cluster::{Cluster, Kind, Operation, Phase, StepKind, StepPhase};
use crate::command::Command;
use crate::mask::nodes;
use crate::world::World;

pub(crate) use state::{did, evidence, observe};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Law {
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

impl Law {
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
pub struct Seen {
    /// A bit for each violated invariant.
    pub broken: u16,
    /// An entity was re-created after barrier B1.
    pub recreated: bool,
    /// A node joined while the plugin was being disabled.
    pub joined: bool,
}

impl Seen {
    pub fn hold(&mut self, law: Law, holds: bool) {
        if !holds {
            self.broken |= 1 << law as u16;
        }
    }
}

/// Checks a command that was committed and accepted. `world` is the state after it.
pub fn committed(world: &mut World, before: &Cluster, command: &Command) {
    let cluster = world.cluster.clone();
    let mut seen = world.seen;
    seen.hold(Law::I4, keeps(before, &cluster));
    match command {
        Command::Register { node, boot } => seen.hold(Law::I15, *boot >= before.boots[*node]),
        Command::Dispatch {
            operation,
            step,
            nodes,
        } => {
            seen.hold(Law::I15, *nodes & !cluster.staying() == 0);
            let operation = &cluster.operations[*operation];
            let before = &operation.steps[..*step];
            let over =
                before.iter().all(crate::cluster::Step::is_over) && operation.cursor == *step;
            let detached = operation.passed(StepKind::Detach);
            let dropped = operation.passed(StepKind::Disable);
            seen.hold(
                Law::I7,
                over && match operation.steps[*step].kind {
                    StepKind::Disable => detached,
                    StepKind::Purge => detached && dropped,
                    _ => true,
                },
            );
        }
        Command::Settle { verified, .. } => {
            seen.hold(Law::I15, *verified & !cluster.staying() == 0);
        }
        Command::Forget { node } => {
            let machine = &world.machines[*node];
            seen.hold(Law::I15, !machine.files && !machine.kong.needs_files());
        }
        Command::Advance { operation, from } => {
            passed(
                &mut seen,
                world,
                &cluster,
                &cluster.operations[*operation],
                *from,
            );
        }
        Command::Finish { operation, .. } => {
            seen.hold(
                Law::End,
                kept_promise(world, &cluster, &cluster.operations[*operation]),
            );
        }
        _ => {}
    }
    world.seen = seen;
}

fn keeps(before: &Cluster, after: &Cluster) -> bool {
    let mut pairs = before.operations.iter().zip(&after.operations);
    before.operations.len() <= after.operations.len()
        && before.generation <= after.generation
        && pairs.all(|(old, new)| {
            let mut steps = old.steps.iter().zip(&new.steps);
            (!old.phase.has_ended() || old.phase == new.phase)
                && old.recorded & !new.recorded == 0
                && steps.all(|(old, new)| !old.is_over() || old.phase == new.phase)
        })
}

fn passed(seen: &mut Seen, world: &World, cluster: &Cluster, operation: &Operation, from: usize) {
    let step = &operation.steps[from];
    let is_so = |n: usize| {
        let kong = &world.machines[n].kong;
        let files = world.machines[n].files;
        match step.kind {
            StepKind::Stage => files,
            StepKind::Enable => kong.loaded,
            StepKind::Restore => kong.loaded == (operation.kind == Kind::Remove),
            StepKind::Disable => !kong.loaded,
            StepKind::Purge | StepKind::Unstage => !kong.needs_files() && !files,
            StepKind::Detach | StepKind::Reattach => true,
        }
    };
    let here = step.verified & cluster.staying();
    seen.hold(Law::I7, nodes(here).all(is_so));
    if step.kind != StepKind::Disable {
        return;
    }
    let next = operation.steps.get(from + 1);
    let is_admin = |s: &crate::cluster::Step| s.members & cluster.admins != 0;
    // A node that has joined since may accept entities until its own step is over.
    let through =
        |n: usize| cluster.is_admin(n) && cluster.leaving[n] == 0 && world.machines[n].kong.loaded;
    let nobody_takes = !nodes(cluster.registered()).any(through);
    if next.is_some_and(|n| n.kind == StepKind::Purge) {
        seen.hold(Law::I2, world.entities == 0);
        let runs = |n: usize| world.machines[n].kong.runs();
        seen.hold(
            Law::I1,
            !nodes(cluster.staying() & operation.members()).any(runs),
        );
    } else if is_admin(step) && next.is_some_and(|n| !is_admin(n)) {
        seen.hold(Law::I2, world.entities == 0 || !nobody_takes);
    }
}

fn kept_promise(world: &World, cluster: &Cluster, operation: &Operation) -> bool {
    let mut machines = nodes(cluster.staying()).map(|n| &world.machines[n]);
    match (operation.phase, operation.kind) {
        (Phase::Succeeded, Kind::Remove) => machines.all(|m| !m.files && !m.kong.needs_files()),
        // A node that joins after the last step gets the plugin outside of the operation.
        (Phase::Succeeded, Kind::Install) => {
            nodes(operation.members() & cluster.staying()).all(|n| world.machines[n].kong.loaded)
        }
        (Phase::Failed | Phase::Aborted, Kind::Install) => {
            machines.all(|m| !m.files && !m.kong.needs_files())
        }
        (Phase::Compensated, _) => {
            let touched = operation.touched(&[StepKind::Disable]);
            let lost = operation.recorded & !world.entities;
            let back = |n: usize| world.machines[n].kong.loaded;
            lost == 0 && nodes(touched & cluster.staying()).all(back)
        }
        _ => true,
    }
}

/// The operation that explains the plugin's present state: the running one, or the last one that ended.
pub(crate) fn latest(cluster: &Cluster) -> Option<&Operation> {
    cluster
        .live()
        .map(|(_, operation)| operation)
        .or_else(|| cluster.operations.last())
}

pub(crate) fn detached_once(operation: &Operation) -> bool {
    operation
        .steps
        .iter()
        .any(|s| s.kind == StepKind::Detach && s.phase == StepPhase::Done)
}
