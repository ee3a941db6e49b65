//! The commands with which an ephemeral node, such as a pod, arrives, falls silent and is
//! forgotten.
//!
//! [`crate::state::ephemeral`] has the rules that change this data.

use std::collections::BTreeSet;

use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::spec::Grant;
use serde::{Deserialize, Serialize};

use super::churn::Departure;
use super::model::NodeFacts;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EphemeralChange {
    /// Creates a new record for the node, in place of any earlier record of that name.
    Arrive {
        agent: EphemeralAgent,
        facts: NodeFacts,
        /// The log position that created the earlier record (`Node::since`), or zero without one.
        /// `apply` rejects the command if another agent has taken the name in the meantime.
        replaces: Grant,
    },
    /// Operations go on without the silent node.
    Excuse {
        start: AgentStart,
        /// The node has probably ended or is still starting, so an operation succeeds fully without
        /// it. Any other silent node makes the success a partial one.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_absent: bool,
    },
    /// The node said goodbye, or was silent for too long.
    Forget { start: AgentStart, cause: Departure },
}

/// What the agent of an ephemeral node says about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EphemeralAgent {
    pub group: GroupName,
    pub start: AgentStart,
    /// How long the node may be silent until it is forgotten.
    pub forget_after_ms: u64,
    /// Plugins whose files kctl put on the node, or is about to.
    pub plugins: BTreeSet<PluginName>,
}

/// One start of one installation of an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentStart {
    /// The random id of the installation.
    pub nonce: String,
    /// The number of the start, which grows with each restart.
    pub boot: u64,
}

impl EphemeralChange {
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Arrive { .. } => "node.arrive",
            Self::Excuse { .. } => "node.excuse",
            Self::Forget { .. } => "node.forget",
        }
    }
}
