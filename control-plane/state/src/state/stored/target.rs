//! The nodes of a group that an operation or a plugin applies to.

use std::collections::BTreeSet;

use kctl_protocol::name::NodeId;
use serde::{Deserialize, Serialize};

/// The nodes of a group that get a plugin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// All nodes of the group, including nodes that join later.
    AllNodes,
    Nodes(BTreeSet<NodeId>),
}

impl Target {
    pub fn includes(&self, node: &NodeId) -> bool {
        match self {
            Self::AllNodes => true,
            Self::Nodes(nodes) => nodes.contains(node),
        }
    }
}
