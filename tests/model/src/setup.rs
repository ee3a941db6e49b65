//! Describes one run of the model checker: the initial state, the number of faults of each kind,
//! the states to reach, and the planted bug.
//!
//! The leader sends each node its desired state (*spec*) with a *grant*, a permission to act. In a
//! removal, one node, the *applier*, scans Kong for the plugin's configurations (*entities*) and
//! deletes them under a lease. A removal has three checkpoints:
//!
//! 1. The *detach barrier*: no entity is left.
//! 2. The *fence*: the nodes with an Admin API have dropped the plugin, so no entity can appear,
//!    and a scan has found none since.
//! 3. The *unload barrier*: no node runs the plugin. After it, the removal cannot be aborted.

use crate::cluster::Kind;
use crate::mask::Mask;

/// A bounded configuration of the world.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub name: &'static str,
    /// Nodes with an Admin API.
    pub admins: Mask,
    /// Nodes that are registered from the beginning.
    pub initial_nodes: Mask,
    /// The plugin is already installed on all initial nodes.
    pub installed: bool,
    /// Plugin entities that exist at the beginning, a bit each.
    pub entities: Mask,
    /// Requests of users, in this order. One can be made before the last one has ended.
    pub requests: &'static [Kind],
    pub budget: Budget,
    /// States that must be reached; otherwise the run proves nothing.
    pub goals: &'static [Goal],
    pub mutant: Option<Mutant>,
}

impl Setup {
    pub fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub fn with_mutant(self, mutant: Mutant) -> Self {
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
    pub delayed: u8,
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
    /// A user aborts the running operation.
    pub aborts: u8,
    /// A node is unreachable for longer than a lease and its margin.
    pub silences: u8,
    /// The verification after a reload fails.
    pub failed_proofs: u8,
}

/// A state that must be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Installed,
    /// An install failed and was rolled back.
    RolledBack,
    /// A removal succeeded.
    Done,
    Aborted,
    /// An aborted removal restored the plugin and its entities.
    Compensated,
    /// An entity was re-created after the detach barrier, and the removal still succeeded.
    RecreatedThenDone,
    /// A node joined while the plugin was being disabled, and the removal still succeeded.
    JoinedThenDone,
    /// A node left, on request or because it was destroyed, and the operation still ended.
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

/// A bug to plant. Each leaves out one guard, and a test shows that an invariant then fails. Each
/// description says what goes wrong with the bug in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A command is applied although the operation has left the step for which the leader proposed
    /// it.
    GuardOnlyAtPropose,
    /// A removal passes the fence and the unload barrier without a scan for new entities.
    SkipAdminFence,
    /// Nodes with an Admin API drop the plugin last instead of first, so users can still create
    /// entities that the other nodes cannot run.
    DisableOrderReversed,
    /// The leader counts a node as verified once it answers its grant, even if the report does not
    /// show the wanted state.
    AppliedCountsAsVerified,
    /// The plugin's files are deleted while Kong's workers from before the reload still need them.
    OldWorkersIgnored,
    /// An agent accepts a spec that is one generation older than its current one. In this name and
    /// the next, "fence" is the agent's check against outdated specs, not the removal's checkpoint.
    FenceOffByOne,
    /// An agent forgets its spec when it restarts, and so accepts an outdated one.
    FenceForgotten,
    /// The leader accepts reports from before an agent's restart, and from decommissioned nodes.
    NoIncarnationCheck,
    /// The applier deletes all entities of the plugin, instead of only those that the operation has
    /// recorded.
    DeleteByName,
    /// A node that joins is not added to the running operation, whether install or removal.
    FrozenMembers,
    /// A node that joins is added to a running install, but not to a running removal.
    JoinerStraightToActive,
    /// A removal can be aborted while files are being deleted.
    AbortAfterUnloadBarrier,
    /// The fence counts a scan that began before the last node dropped the plugin, if its result
    /// arrives later.
    FenceByArrival,
    /// A node that joins after the unload barrier is still told to run the plugin.
    JoinerEnabledAfterUnloadBarrier,
    /// A rollback is accepted although it leaves out a node that got its grant after the rollback
    /// was planned.
    RollbackUnchecked,
    /// A node counts as done when no worker has the plugin, although its kong.conf still lists it.
    ListedCountsAsGone,
    /// A node keeps running a plugin that its kong.conf no longer lists.
    UnlistedLeftRunning,
    /// Being connected is enough to renew a node's lease, even if the node still works on a former
    /// task.
    LeaseOfTheStream,
    /// A new applier takes over before the former applier's lease has expired.
    LeaseIgnored,
    /// Steps that are added to a running operation include nodes that have left.
    LeaverAskedAgain,
    /// The leader forgets a leaving node although its report still shows the plugin.
    ForgottenUnproven,
    /// A delayed command to assign an applier replaces an applier that was assigned in the
    /// meantime.
    AssignUnchecked,
}
