//! One step of an operation, and the progress of each node in it.
//!
//! An [`OperationStep`] has an entry ([`NodeStep`]) for each of its nodes. That first gets a
//! [`Grant`], the log position that allows the node to act, and then a [`NodeVerdict`]. The step
//! can end once all nodes have one. Steps that reload Kong come in waves, each with a part of the
//! nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, Grant};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic_notes::TrafficNotes;
use serde::{Deserialize, Serialize};

use super::{StepKind, StepPhase};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationStep {
    pub kind: StepKind,
    /// Number of the wave from 1, for kinds of steps that come in waves; otherwise 0.
    pub wave: u32,
    pub phase: StepPhase,
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    /// To save memory, nodes with equal progress may share one entry.
    pub nodes: BTreeMap<NodeId, Arc<NodeStep>>,
    pub summary: String,
    /// The part of `summary` that says what was checked on traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checked: Option<String>,
    /// The figures behind `checked`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic_notes: Option<Box<TrafficNotes>>,
    /// Number of nodes whose entries were dropped long after the operation ended, because nothing
    /// went wrong there.
    #[serde(default)]
    pub forgotten: usize,
}

/// The progress of one node in one step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStep {
    /// Set once the node may act; its desired state shows the step from then on.
    pub grant: Option<Grant>,
    pub started_at: Option<Timestamp>,
    /// When the current grant was given; later than `started_at` after a repeated dispatch.
    pub dispatched_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    pub verdict: Option<NodeVerdict>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeVerdict {
    Verified,
    Failed(Failure),
    /// The step ends without this node: a person decided so, or the change waits for its Kong's
    /// next start.
    Excused,
}

impl OperationStep {
    pub fn new(kind: StepKind, wave: u32, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let fresh = Arc::<NodeStep>::default();
        Self {
            kind,
            wave,
            phase: StepPhase::Pending,
            started_at: None,
            finished_at: None,
            nodes: nodes
                .into_iter()
                .map(|node| (node, fresh.clone()))
                .collect(),
            summary: String::new(),
            checked: None,
            traffic_notes: None,
            forgotten: 0,
        }
    }

    pub fn is_over(&self) -> bool {
        matches!(
            self.phase,
            StepPhase::Done | StepPhase::Failed | StepPhase::Skipped
        )
    }

    /// Excuses a node that is not verified, so that the step no longer waits for it.
    pub fn excuse(&mut self, node: &NodeId, at: Timestamp) {
        if let Some(entry) = self
            .nodes
            .get_mut(node)
            .filter(|entry| entry.verdict != Some(NodeVerdict::Verified))
        {
            let entry = Arc::make_mut(entry);
            entry.verdict = Some(NodeVerdict::Excused);
            entry.finished_at = Some(at);
        }
    }

    /// The nodes and their entries, in order of their ids.
    pub fn entries(&self) -> impl Iterator<Item = (&NodeId, &NodeStep)> {
        self.nodes.iter().map(|(node, entry)| (node, &**entry))
    }

    /// Nodes without a verdict.
    pub fn open_nodes(&self) -> impl Iterator<Item = (&NodeId, &NodeStep)> {
        self.entries().filter(|(_, entry)| entry.verdict.is_none())
    }

    pub fn has_open_nodes(&self) -> bool {
        self.open_nodes().next().is_some()
    }

    pub fn has_verified_nodes(&self) -> bool {
        self.verified_nodes().next().is_some()
    }

    /// The grant with which this step was dispatched to the node, if it was.
    pub(crate) fn grant_of(&self, node: &NodeId) -> Option<Grant> {
        self.nodes.get(node)?.grant
    }

    pub fn last_verdict_at(&self) -> Option<Timestamp> {
        self.nodes
            .values()
            .filter_map(|entry| entry.finished_at)
            .max()
    }

    /// Nodes that were dispatched and have no verdict.
    pub fn acting_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.open_nodes()
            .filter(|(_, entry)| entry.grant.is_some())
            .map(|(node, _)| node)
    }

    pub fn verified_nodes(&self) -> impl Iterator<Item = (&NodeId, &NodeStep)> {
        self.entries()
            .filter(|(_, entry)| entry.verdict == Some(NodeVerdict::Verified))
    }

    pub fn failed_nodes(&self) -> impl Iterator<Item = (&NodeId, &Failure)> {
        self.nodes
            .iter()
            .filter_map(|(node, entry)| match &entry.verdict {
                Some(NodeVerdict::Failed(failure)) => Some((node, failure)),
                _ => None,
            })
    }
}
