//! The replicated state after the whole log.

use std::fmt;

use crate::mask::{Mask, NODES, bit, has, nodes};

/// The replicated state, with one group and one plugin that has one release.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cluster {
    /// Grows with every command that changes a spec. Stands for the log index.
    pub generation: u8,
    /// Nodes with an Admin API, as their agents reported when they registered.
    pub admins: Mask,
    /// The registered start of each node's agent; 0 if the node is not registered.
    pub boots: [u8; NODES],
    /// Nodes that were decommissioned.
    pub gone: Mask,
    /// The grant under which each leaving node removes everything; 0 if the node stays.
    pub leaving: [u8; NODES],
    /// Whether the plugin is installed, apart from a running operation.
    pub installed: bool,
    /// The grant of that state.
    pub rest: u8,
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
    pub cursor: usize,
    pub applier: Option<Applier>,
    /// Nodes that have been the applier.
    pub appliers: Mask,
    /// Entities that may be deleted.
    pub recorded: Mask,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Applier {
    pub node: usize,
    pub grant: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StepKind {
    Stage,
    Enable,
    Detach,
    Disable,
    Purge,
    /// Undoes `Enable` or `Disable`: restores what ran before the operation.
    Restore,
    Unstage,
    /// Undoes `Detach`: re-creates the recorded entities with the same ids.
    Reattach,
}

impl StepKind {
    pub fn waits_for_ever(self) -> bool {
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
    pub members: Mask,
    /// The grant under which each node acts; 0 if it was not dispatched.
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
            grants: [0; NODES],
            verified: 0,
            failed: 0,
        }
    }

    pub fn is_over(&self) -> bool {
        !matches!(self.phase, StepPhase::Pending | StepPhase::Running)
    }

    pub fn is_pending(&self) -> bool {
        self.phase == StepPhase::Pending
    }

    /// Nodes without a verdict.
    pub fn open(&self) -> Mask {
        self.members & !self.verified & !self.failed
    }

    pub fn granted(&self) -> Mask {
        nodes(self.members)
            .filter(|n| self.grants[*n] != 0)
            .map(bit)
            .sum()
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
        if self.phase == StepPhase::Pending && self.granted() == 0 {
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
    pub fn current(&self) -> Option<&Step> {
        self.steps.get(self.cursor)
    }

    /// Nodes that were dispatched in a step of one of these kinds.
    pub fn touched(&self, kinds: &[StepKind]) -> Mask {
        let steps = self.steps.iter().filter(|s| kinds.contains(&s.kind));
        steps.fold(0, |all, step| all | step.granted())
    }

    pub fn members(&self) -> Mask {
        self.steps.iter().fold(0, |all, step| all | step.members)
    }

    /// Whether the deletion of files has begun.
    pub fn is_past_return(&self) -> bool {
        self.steps
            .iter()
            .any(|s| s.kind == StepKind::Purge && s.granted() != 0)
    }

    /// Whether the last step of this kind that began has succeeded.
    pub fn passed(&self, kind: StepKind) -> bool {
        let last = self
            .steps
            .iter()
            .rev()
            .find(|s| s.kind == kind && s.phase != StepPhase::Pending);
        last.is_some_and(|s| s.phase == StepPhase::Done)
    }

    pub fn is_untouched(&self) -> bool {
        self.recorded == 0 && self.touched(&[StepKind::Disable]) == 0
    }
}

impl Cluster {
    pub fn registered(&self) -> Mask {
        (0..NODES).filter(|n| self.boots[*n] != 0).map(bit).sum()
    }

    /// Registered nodes that are not leaving.
    pub fn staying(&self) -> Mask {
        nodes(self.registered())
            .filter(|n| self.leaving[*n] == 0)
            .map(bit)
            .sum()
    }

    pub fn live(&self) -> Option<(usize, &Operation)> {
        let id = self.lock?;
        Some((id, self.operations.get(id)?))
    }

    pub fn is_admin(&self, node: usize) -> bool {
        has(self.admins, node) && self.boots[node] != 0
    }
}
