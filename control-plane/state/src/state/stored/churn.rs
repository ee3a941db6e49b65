//! Records which ephemeral nodes, such as pods, left while an operation ran, and why a node leaves.
//!
//! [`crate::state::churn`] has the rules that change this data.

use std::collections::BTreeSet;

use kctl_protocol::name::NodeId;
use serde::{Deserialize, Serialize};

/// What happened to the ephemeral nodes of an operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Churn {
    /// Nodes that took part in a finished step, and have gone since.
    pub departed: BTreeSet<NodeId>,
    /// Nodes that ended unexpectedly after a wave told them to load the release, with the index of
    /// that wave's step. The release may have killed them.
    pub vanished: Vec<(usize, NodeId)>,
    /// Silent nodes that the operation has missed. Their Kong had probably ended or not started
    /// yet, so the operation still counts as a complete success.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub absent: BTreeSet<NodeId>,
}

/// Why an ephemeral node has gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Departure {
    /// Its Kong was asked to end.
    Stopped,
    /// Its Kong ended by itself, or was killed.
    Crashed,
    /// Its agent stopped reporting.
    Silent,
    /// An agent has registered anew under its name.
    Replaced,
}
