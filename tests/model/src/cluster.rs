//! The model's replicated state: the nodes of one group, and the operations on one plugin.
//!
//! An operation is a list of steps with a cursor. A node performs a step once it is *dispatched*,
//! which gives it a *grant*: the generation at that moment. A [`Mask`] is a bit set of nodes, or of
//! *entities*, the plugin's configurations in Kong.

use std::fmt;

use crate::mask::{EMPTY, Mask, NODES, has, nodes, nodes_where, without};

/// Marks a missing grant. Real grants start at 1.
pub const NO_GRANT: u8 = 0;
/// The start number of a node that is not registered. Agents count their starts from 1.
pub const UNREGISTERED: u8 = 0;

/// The replicated state, with one group and one plugin that has one release.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cluster {
    /// Grows with every command that changes a spec. Stands for the log index.
    pub generation: u8,
    /// Nodes with an Admin API, as their agents reported when they registered.
    pub admins: Mask,
    /// The number of the agent's start that each node has registered, or [`UNREGISTERED`].
    pub boots: [u8; NODES],
    /// Nodes that were decommissioned.
    pub gone: Mask,
    /// The grant under which each leaving node removes everything; [`NO_GRANT`] if the node stays.
    pub leaving: [u8; NODES],
    /// Whether the plugin is installed, apart from a running operation.
    pub installed: bool,
    /// The grant in the specs of nodes that no running operation has dispatched.
    pub idle_grant: u8,
    /// The operation that locks the plugin.
    pub lock: Option<usize>,
    pub operations: Vec<Operation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    Install,
    Remove,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    Progressing,
    RollingBack,
    Succeeded,
    Failed,
    Aborted,
    /// An aborted removal has restored the plugin and its entities.
    Compensated,
}

impl Phase {
    pub fn has_ended(self) -> bool {
        !matches!(self, Self::Progressing | Self::RollingBack)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Operation {
    pub kind: Kind,
    pub phase: Phase,
    pub aborted: bool,
    pub steps: Vec<Step>,
    /// The index of the current step; past the end once all steps are over.
    pub cursor: usize,
    pub applier: Option<Applier>,
    /// Nodes that have been the applier.
    pub appliers: Mask,
    /// Entities that may be deleted.
    pub recorded: Mask,
}

/// The one node that may delete and re-create entities.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Applier {
    pub node: usize,
    pub grant: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StepKind {
    /// Puts the plugin's files on a node.
    Stage,
    /// Makes Kong load the plugin.
    Enable,
    /// Deletes the plugin's entities.
    Detach,
    /// Makes Kong unload the plugin.
    Disable,
    /// Deletes the plugin's files.
    Purge,
    /// Undoes `Enable` or `Disable`: restores what ran before the operation.
    Restore,
    /// Undoes `Stage`.
    Unstage,
    /// Undoes `Detach`: re-creates the recorded entities with the same ids.
    Reattach,
}

impl StepKind {
    /// Whether a node that fails in this step tries again, instead of failing the operation.
    pub fn must_succeed(self) -> bool {
        !matches!(self, Self::Stage | Self::Enable)
    }

    pub fn reloads(self) -> bool {
        matches!(self, Self::Enable | Self::Disable | Self::Restore)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StepPhase {
    Pending,
    Running,
    Done,
    Failed,
    Skipped,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Step {
    pub kind: StepKind,
    pub phase: StepPhase,
    /// The nodes that take part in the step.
    pub members: Mask,
    /// The grant under which each node acts; [`NO_GRANT`] if it was not dispatched.
    pub grants: [u8; NODES],
    pub verified: Mask,
    pub failed: Mask,
}

impl Step {
    pub fn new(kind: StepKind, members: Mask) -> Self {
        Self {
            kind,
            phase: StepPhase::Pending,
            members,
            grants: [NO_GRANT; NODES],
            verified: EMPTY,
            failed: EMPTY,
        }
    }

    pub fn is_over(&self) -> bool {
        !matches!(self.phase, StepPhase::Pending | StepPhase::Running)
    }

    pub fn is_pending(&self) -> bool {
        self.phase == StepPhase::Pending
    }

    /// Nodes without a verdict.
    pub fn unsettled(&self) -> Mask {
        without(self.members, self.verified | self.failed)
    }

    /// Whether every node has a verdict.
    pub fn is_settled(&self) -> bool {
        self.unsettled() == EMPTY
    }

    /// Nodes that were dispatched and have no verdict yet.
    pub fn acting(&self) -> Mask {
        self.unsettled() & self.dispatched()
    }

    /// Nodes that were dispatched.
    pub fn dispatched(&self) -> Mask {
        self.members & nodes_where(|node| self.grants[node] != NO_GRANT)
    }
}

/// Short for a step that has not begun, so that a proposal fits into one line.
impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?}{:?}",
            self.kind,
            nodes(self.members).collect::<Vec<_>>()
        )?;
        if self.phase == StepPhase::Pending && self.dispatched() == EMPTY {
            return Ok(());
        }
        write!(f, " {:?} grants {:?}", self.phase, self.grants)?;
        write!(
            f,
            " verified {:03b} failed {:03b}",
            self.verified, self.failed
        )
    }
}

impl Operation {
    pub fn current_step(&self) -> Option<&Step> {
        self.steps.get(self.cursor)
    }

    /// The steps that are pending or running.
    pub fn open_steps_mut(&mut self) -> impl Iterator<Item = &mut Step> {
        self.steps.iter_mut().filter(|step| !step.is_over())
    }

    /// Nodes that were dispatched in a step of one of these kinds.
    pub fn dispatched_in(&self, kinds: &[StepKind]) -> Mask {
        let steps = self.steps.iter().filter(|step| kinds.contains(&step.kind));
        steps.fold(EMPTY, |all, step| all | step.dispatched())
    }

    pub fn members(&self) -> Mask {
        self.steps
            .iter()
            .fold(EMPTY, |all, step| all | step.members)
    }

    /// Whether the deletion of files has begun. From then on, a removal cannot be aborted.
    pub fn is_irreversible(&self) -> bool {
        self.steps
            .iter()
            .any(|step| step.kind == StepKind::Purge && step.dispatched() != EMPTY)
    }

    /// Whether the last step of this kind that began has succeeded.
    pub fn has_passed(&self, kind: StepKind) -> bool {
        let last = self
            .steps
            .iter()
            .rev()
            .find(|step| step.kind == kind && step.phase != StepPhase::Pending);
        last.is_some_and(|step| step.phase == StepPhase::Done)
    }

    /// Whether a removal has changed nothing yet.
    pub fn is_untouched(&self) -> bool {
        self.recorded == EMPTY && self.dispatched_in(&[StepKind::Disable]) == EMPTY
    }
}

impl Cluster {
    pub fn is_registered(&self, node: usize) -> bool {
        self.boots[node] != UNREGISTERED
    }

    pub fn is_leaving(&self, node: usize) -> bool {
        self.leaving[node] != NO_GRANT
    }

    pub fn registered(&self) -> Mask {
        nodes_where(|node| self.is_registered(node))
    }

    /// Registered nodes that are not leaving.
    pub fn staying(&self) -> Mask {
        nodes_where(|node| self.is_registered(node) && !self.is_leaving(node))
    }

    /// The operation that has the lock, with its id.
    pub fn running_operation(&self) -> Option<(usize, &Operation)> {
        let id = self.lock?;
        Some((id, self.operations.get(id)?))
    }

    pub fn running_operation_mut(&mut self) -> Option<&mut Operation> {
        self.operations.get_mut(self.lock?)
    }

    /// Whether the node is registered and has an Admin API.
    pub fn is_admin(&self, node: usize) -> bool {
        has(self.admins, node) && self.is_registered(node)
    }
}
