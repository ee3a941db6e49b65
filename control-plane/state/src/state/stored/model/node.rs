//! What the replicated state holds about a node: a machine with a Kong and kctl's agent.
//!
//! A [`Grant`] is the log position of a decision that lets the node act. An agent tries a failed
//! change again when it gets a newer grant.

use std::collections::BTreeMap;

use kctl_protocol::format::Format;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::{Grant, KongFacts, KongState};
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::Hold;
use crate::state::stored::operation::OperationStep;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub group: GroupName,
    /// Random id, made once per installation of an agent. It distinguishes another installation
    /// from a restart.
    pub nonce: String,
    /// The number of the agent's latest start. It grows with each restart.
    pub boot: u64,
    pub joined_at: Timestamp,
    pub facts: NodeFacts,
    /// While set, the agent changes nothing on the node.
    #[serde(default)]
    pub hold: Option<Hold>,
    /// Set while the node is being decommissioned.
    #[serde(default)]
    pub leaving: Option<Decommissioning>,
    /// The grant of the latest request to retry. It lets the agent repeat changes that have failed.
    #[serde(default, rename = "anew")]
    pub retry_grant: Option<Grant>,
    /// The log entry since which the node has its current installation. What an agent verified
    /// before that entry no longer counts.
    #[serde(default)]
    pub since: Grant,
    /// A person approved this installation in place of another one. Plugins placed by the former
    /// one still belong to kctl.
    #[serde(default, rename = "succeeds")]
    pub replaces_former_agent: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ephemeral: Option<Ephemeral>,
}

/// Marks a node that joins and leaves without a person's approval, such as a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ephemeral {
    /// How long the node may be silent until it is forgotten.
    pub forget_after_ms: u64,
    /// Since when operations go on without it.
    pub silent_since: Option<Timestamp>,
    /// The silent node has probably ended or not started yet, so its Kong serves no clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_absent: bool,
}

/// A node that is being decommissioned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decommissioning {
    /// The grant under which its agent removes everything that kctl put there.
    pub grant: Grant,
    pub since: Timestamp,
    pub reason: String,
    /// Its agent removes nothing, and only stops managing the plugins.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_plugins: bool,
}

/// A node that was decommissioned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTombstone {
    /// The agent's installation that may not return without approval.
    pub nonce: String,
    pub at: Timestamp,
    /// Set if a person has approved the installation again, and it has not connected since. Holds
    /// the lowest [`Node::boot`] with which it may return.
    #[serde(default, rename = "let_in")]
    pub approved_boot: Option<u64>,
}

impl Node {
    pub fn new(
        group: GroupName,
        nonce: String,
        boot: u64,
        joined_at: Timestamp,
        facts: NodeFacts,
    ) -> Self {
        Self {
            group,
            nonce,
            boot,
            joined_at,
            facts,
            hold: None,
            leaving: None,
            retry_grant: None,
            since: Grant::default(),
            replaces_former_agent: false,
            ephemeral: None,
        }
    }

    /// The log position at which an ephemeral node registered; `None` for other nodes. Two
    /// containers that use the same name in turn may have the same `boot`, but differ in this.
    pub fn arrival_grant(&self) -> Option<Grant> {
        self.ephemeral.is_some().then_some(self.since)
    }

    /// See [`Ephemeral::silent_since`].
    pub fn silent_since(&self) -> Option<Timestamp> {
        self.ephemeral.as_ref()?.silent_since
    }

    /// Whether operations include the node: it is neither leaving, nor ephemeral and silent.
    pub fn is_staying(&self) -> bool {
        self.leaving.is_none() && self.silent_since().is_none()
    }

    /// Whether the node is leaving with its plugins.
    pub fn keeps_plugins(&self) -> bool {
        self.leaving
            .as_ref()
            .is_some_and(|leaving| leaving.keeps_plugins)
    }

    /// The grant under which a leaving node removes everything. It is newer than
    /// [`Decommissioning::grant`] if a person made the node try again. `None` if the node is not
    /// leaving.
    pub fn leaving_grant(&self) -> Option<Grant> {
        let leaving = self.leaving.as_ref()?;
        Some(self.latest_grant(leaving.grant))
    }

    /// `grant`, or a later one under which a person made the node try again.
    pub fn latest_grant(&self, grant: Grant) -> Grant {
        grant.max(self.retry_grant.unwrap_or_default())
    }
}

/// The facts about a node's Kong and agent that decisions need. They are replicated; data that
/// changes often stays in memory only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    pub has_admin_api: bool,
    /// Hash over the datastore's address; empty without a datastore.
    pub datastore: String,
    /// For how long a read replica of the database may still show a deleted entity; 0 without one.
    pub propagation_ms: u64,
    /// The format of the node's agent, if the members have another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_format: Option<Format>,
}

impl NodeFacts {
    /// The facts of a node whose agent reports `kong`. A Kong that does not run reports none, so
    /// those of the `existing` record stay.
    pub fn from_report(existing: Option<&Node>, kong: &KongFacts) -> Self {
        match existing {
            Some(existing) if kong.state != KongState::Running => existing.facts.clone(),
            _ => Self {
                has_admin_api: kong.has_admin_api,
                datastore: kong.datastore.clone(),
                propagation_ms: kong.propagation_ms,
                other_format: existing.and_then(|existing| existing.facts.other_format),
            },
        }
    }
}

/// Whether Kong on the node has an Admin API, which accepts entities. False for an unknown node.
pub fn has_admin_api(nodes: &BTreeMap<NodeId, Node>, node: &NodeId) -> bool {
    nodes
        .get(node)
        .is_some_and(|record| record.facts.has_admin_api)
}

pub fn has_node_with_admin_api(nodes: &BTreeMap<NodeId, Node>, step: &OperationStep) -> bool {
    step.nodes.keys().any(|node| has_admin_api(nodes, node))
}

pub fn has_node_without_admin_api(nodes: &BTreeMap<NodeId, Node>, step: &OperationStep) -> bool {
    step.nodes.keys().any(|node| !has_admin_api(nodes, node))
}
