//! The setup of a run: its initial state, the number of faults of each kind, and the planted bug.

use crate::cluster::Kind;
use crate::mask::Mask;

/// A bounded configuration of the world.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub name: &'static str,
    /// Nodes with an Admin API.
    pub admins: Mask,
    /// Nodes that are registered from the beginning.
    pub members: Mask,
    /// The plugin is installed on all members.
    pub installed: bool,
    /// Plugin entities that exist at the beginning, a bit each.
    pub entities: Mask,
    /// Requests of users, in this order. One can be made before the last one has ended.
    pub asks: &'static [Kind],
    pub budget: Budget,
    /// States that must be reached; otherwise the run proves nothing.
    pub goals: &'static [Goal],
    pub mutant: Option<Mutant>,
}

impl Setup {
    pub fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub fn with(self, mutant: Mutant) -> Self {
        Self {
            mutant: Some(mutant),
            ..self
        }
    }
}

/// How often each event can still happen. The numbers shrink along a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Budget {
    /// An agent is killed between two of its steps and restarts.
    pub crashes: u8,
    /// A user creates an entity through a Kong that still runs the plugin.
    pub recreations: u8,
    /// A proposal is delayed: others are committed before it, or it is lost.
    pub late: u8,
    /// The leader is replaced and does not know it.
    pub depositions: u8,
    /// Proposals of the former leader, based on what it last knew.
    pub stale: u8,
    /// A node joins.
    pub joins: u8,
    /// A node is destroyed, and a person attests that.
    pub decommissions: u8,
    /// A node is asked to leave.
    pub leaves: u8,
    pub aborts: u8,
    /// A node is unreachable for longer than a lease and its margin.
    pub silences: u8,
    /// The verification after a reload fails.
    pub unproven: u8,
}

/// A state that must be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Installed,
    RolledBack,
    Done,
    Aborted,
    Compensated,
    /// An entity was re-created after the first barrier, and the removal still succeeded.
    RecreatedThenDone,
    /// A node joined while the plugin was being disabled, and the removal still succeeded.
    JoinedThenDone,
    /// A node left, with proof or attested, and the operation still ended.
    LeftThenInstalled,
    LeftThenDone,
    LeftThenCompensated,
}

impl Goal {
    pub fn name(self) -> &'static str {
        match self {
            Self::Installed => "Installed",
            Self::RolledBack => "RolledBack",
            Self::Done => "Done",
            Self::Aborted => "Aborted",
            Self::Compensated => "Compensated",
            Self::RecreatedThenDone => "RecreatedThenDone",
            Self::JoinedThenDone => "JoinedThenDone",
            Self::LeftThenInstalled => "LeftThenInstalled",
            Self::LeftThenDone => "LeftThenDone",
            Self::LeftThenCompensated => "LeftThenCompensated",
        }
    }
}

/// A bug to plant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    GuardOnlyAtPropose,
    SkipF2,
    DisableOrderReversed,
    AppliedCountsAsVerified,
    OldWorkersIgnored,
    FenceOffByOne,
    FenceForgotten,
    NoIncarnationCheck,
    DeleteByName,
    FrozenMembers,
    JoinerStraightToActive,
    AbortAfterB2,
    /// The fence counts a scan that began before the last node dropped the plugin, if its result arrives later.
    FenceByArrival,
    /// A node that joins after the point of no return gets the spec from before the removal.
    JoinerEnabledAfterB2,
    /// A rollback can leave out nodes that were dispatched, if its proposer did not know about them.
    RollbackUnchecked,
    /// A node counts as done when no worker has the plugin, although its directive still lists it.
    ListedCountsAsGone,
    /// A node keeps running a plugin that its directive no longer lists.
    UnlistedLeftRunning,
    /// A lease is renewed with the node's stream, even if the node still works on a former task.
    LeaseOfTheStream,
    /// An applier takes over without waiting for the former one's lease.
    LeaseIgnored,
    /// Steps that are expanded later include nodes that have left.
    LeaverAskedAgain,
    /// A leaving node is forgotten as soon as it has received its spec.
    ForgottenUnproven,
    /// An applier is assigned even if another one was assigned since that decision.
    AssignUnchecked,
}
