//! Decides whether the leader rejects an agent that connects, and builds the command with which a
//! person approves it anyway.
//!
//! An agent identifies its installation by a random `nonce`, and counts its starts in `boot`. A
//! cluster gets a new *epoch* when it is restored from a backup.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::time::Timestamp;
use kctl_state::state::ClusterState;
use kctl_state::state::command::Command;
use kctl_state::state::maintenance::{NodeChange, has_outdated_state, known_since};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedAgent {
    pub why: RejectReason,
    /// Epoch of the cluster that the agent follows.
    pub epoch: u64,
    /// The agent's installation (`nonce`) and the number of its start (`boot`).
    pub nonce: String,
    pub boot: u64,
    pub group: GroupName,
    /// When the agent last tried to connect.
    pub last_attempt_at: Timestamp,
}

/// Why an agent is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// It follows a cluster of another epoch.
    Epoch,
    /// The node is registered with another installation of its agent.
    Installation,
    /// The node was decommissioned.
    Decommissioned,
    /// The agent's state is older than what its node was verified with, because an old copy was
    /// restored.
    RolledBack,
}

impl RejectReason {
    /// The error code that the agent gets.
    pub fn code(self) -> Code {
        match self {
            Self::Epoch => Code::EPOCH_CHANGED,
            Self::Installation => Code::NODE_ID_IN_USE,
            Self::Decommissioned => Code::NODE_DECOMMISSIONED,
            Self::RolledBack => Code::AGENT_ROLLED_BACK,
        }
    }
}

/// Why the leader must reject an agent that connects; `None` accepts it.
///
/// - `nonce`, `boot`: the agent's installation and the number of its start
/// - `generation`: the log index of the desired state that the agent has now
/// - `known_generation`: the newest generation that the node is known to have had
/// - `connected`: the node already has a stream
pub fn find_reject_reason(
    state: &ClusterState,
    node: &NodeId,
    nonce: &str,
    boot: u64,
    generation: u64,
    known_generation: u64,
    connected: bool,
) -> Option<RejectReason> {
    if let Some(tombstone) = state.gone.get(node)
        && tombstone.nonce == nonce
    {
        // A decommissioned installation may return once a person has approved one of its starts.
        return match tombstone.approved_boot {
            None => Some(RejectReason::Decommissioned),
            Some(approved_boot) if boot < approved_boot => Some(RejectReason::RolledBack),
            Some(_) => None,
        };
    }

    // The agent of an unknown node may register.
    let registered = state.nodes.get(node)?;
    if registered.nonce != nonce {
        return Some(RejectReason::Installation);
    }
    if connected {
        // Two starts of one agent overlap. The leader's inventory keeps the later one.
        return None;
    }

    // Start numbers and generations only grow, so a lower one means that the agent has lost state.
    if boot < registered.boot {
        return Some(RejectReason::RolledBack);
    }
    if Mutant::OldStateAccepted.is_planted() {
        return None;
    }

    // Generations from before the cluster accepted this installation do not count.
    let accepted_at_index = registered.since.index;
    let has_reported_since_accepted = known_generation > accepted_at_index;
    let is_behind_own_report = has_reported_since_accepted && generation < known_generation;
    // The node has completed a step that was ordered after `generation`.
    let is_behind_verified_step = has_outdated_state(state, node, generation);
    (is_behind_own_report || is_behind_verified_step).then_some(RejectReason::RolledBack)
}

impl RejectedAgent {
    /// The command that approves the agent. `connected`: the node has a stream.
    ///
    /// # Errors
    /// `NODE_ID_IN_USE` while the installation that the node is registered with is connected.
    pub fn into_approval(
        self,
        state: &ClusterState,
        node: NodeId,
        connected: bool,
        reason: String,
    ) -> Result<Command, Fault> {
        if self.why == RejectReason::Epoch {
            return Ok(Command::ApproveNode {
                node,
                epoch: self.epoch,
                reason,
            });
        }
        if self.why == RejectReason::Installation && connected {
            let message = format!("the agent that node {node} is registered with is connected");
            return Err(Fault::new(Code::NODE_ID_IN_USE, message)
                .hint("stop that agent first, or give one of the two another node id"));
        }
        // The approval names the log entry that accepted the node's present installation. So it
        // becomes void if another installation is accepted first.
        let since = Some(known_since(state, &node));
        let change = NodeChange::Readmit {
            nonce: self.nonce,
            boot: self.boot,
            since,
        };
        Ok(Command::ChangeNode {
            node,
            change,
            reason,
        })
    }
}
