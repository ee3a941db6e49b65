//! The progress of an upgrade's rehearsal. One node sends the same requests through the former and
//! the new release, as part of the step `Preflight`.

use kctl_protocol::name::NodeId;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::Grant;
use serde::{Deserialize, Serialize};

use super::{NodeVerdict, OperationStep};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RehearsalState {
    /// The leader has yet to choose a node.
    Due,
    Running(RehearsingNode),
    Finished {
        /// `None` if no node could rehearse; the report says why.
        rehearser: Option<RehearsingNode>,
        report: RehearsalReport,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RehearsingNode {
    pub node: NodeId,
    /// The log position at which the node was told to rehearse. Its entry in the step has the same
    /// grant, unless the entry was reset since.
    pub grant: Grant,
}

impl RehearsalState {
    /// A rehearsal that does not take place. `reason` completes "not rehearsed, because".
    pub fn skipped(reason: &str) -> Self {
        Self::Finished {
            rehearser: None,
            report: RehearsalReport::not_rehearsed(0, reason),
        }
    }

    pub fn rehearser(&self) -> Option<&RehearsingNode> {
        match self {
            Self::Due => None,
            Self::Running(rehearser) => Some(rehearser),
            Self::Finished { rehearser, .. } => rehearser.as_ref(),
        }
    }

    pub fn report(&self) -> Option<&RehearsalReport> {
        match self {
            Self::Due | Self::Running(_) => None,
            Self::Finished { report, .. } => Some(report),
        }
    }

    pub fn has_failed(&self) -> bool {
        self.report()
            .is_some_and(|report| report.failures().next().is_some())
    }

    /// Whether nodes may load the release.
    pub fn allows_reload(&self) -> bool {
        self.report().is_some() && !self.has_failed()
    }

    /// Whether no node was chosen yet, or the chosen one has dropped out of the `preflight` step.
    pub fn needs_node(&self, preflight: &OperationStep) -> bool {
        match self {
            Self::Due => true,
            Self::Running(RehearsingNode { node, grant }) => {
                let Some(entry) = preflight.nodes.get(node) else {
                    return true;
                };
                let was_reset = entry.grant != Some(*grant);
                let has_failed = matches!(entry.verdict, Some(NodeVerdict::Failed(_)));
                was_reset || has_failed || entry.verdict == Some(NodeVerdict::Excused)
            }
            Self::Finished { .. } => false,
        }
    }
}
