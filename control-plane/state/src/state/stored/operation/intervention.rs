//! Interventions of people in a running operation, and the record of them.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{OperationStep, StepKind};

/// The most interventions in one operation. More than that can only come from a script in a loop.
pub const MAX_NOTES: usize = 1_000;

/// A person's request to a running operation. For a retry or an abort, the leader computes the
/// `steps` that replace those from index `from` on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intervention {
    /// Dispatches no more nodes. Nodes that already act may finish.
    Pause,
    Resume,
    /// Lets the next wave begin: ends the wait of `--bake` in this step, and its pause.
    Promote {
        step: usize,
    },
    /// Tries again from the interrupted step.
    Retry {
        from: usize,
        steps: Vec<OperationStep>,
    },
    /// Lets the operation go on without the node.
    Excuse {
        node: NodeId,
    },
    /// Returns to the state before the operation. A removal that has taken nothing away yet just
    /// ends, without steps.
    Abort {
        from: usize,
        steps: Vec<OperationStep>,
    },
    /// `kctl undo` where no rollback has to start; any other undo arrives as `Abort`.
    ///
    /// - A `rehearsal_only` operation just ends.
    /// - An operation that is already rolling back goes on. The request's id is recorded, so that
    ///   a retry of the request does not undo the previous operation too.
    Undo,
}

impl Intervention {
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Promote { .. } => "promote",
            Self::Retry { .. } => "retry",
            Self::Excuse { .. } => "excuse",
            Self::Abort { .. } => "abort",
            Self::Undo => "undo",
        }
    }

    pub fn node(&self) -> Option<&NodeId> {
        match self {
            Self::Excuse { node } => Some(node),
            _ => None,
        }
    }
}

/// Identifies a request, so that a retry gets the result of the first try.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestKey {
    pub id: String,
    /// Hash over the request's body.
    pub body: String,
}

/// What the interventions so far have left in an operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Interventions {
    /// Set exactly while the operation is paused.
    #[serde(rename = "hold")]
    pub pause: Option<OperationPause>,
    /// The step whose wave a person promoted, so that nothing waits for it any longer.
    pub promoted: Option<usize>,
    pub excused: BTreeMap<NodeId, Excuse>,
    /// A person aborted the operation, or the leader aborted a harmful removal. After the rollback,
    /// it ends as `Aborted`. A removal that had to restore something ends as `Compensated`.
    pub aborted: bool,
    /// All interventions, oldest first.
    pub notes: Vec<InterventionNote>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationPause {
    pub cause: PauseCause,
    pub since: Timestamp,
}

/// Why an operation is paused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PauseCause {
    Person {
        reason: String,
    },
    /// The policy asks for a person's approval after this wave.
    Wave(u32),
    /// The policy asks for a person's approval after this step of a removal. The step's work is
    /// complete.
    Step(StepKind),
    Failure(Failure),
}

/// Why and since when an operation goes on without a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excuse {
    pub reason: String,
    pub at: Timestamp,
}

/// One line in an operation's list of interventions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterventionNote {
    pub at: Timestamp,
    /// The verb, or `hold` when the policy paused the operation by itself.
    pub verb: String,
    pub node: Option<NodeId>,
    pub reason: String,
    /// Set if the policy paused the operation because a node failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<NodeFailure>,
}

/// Which node failed, and how.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFailure {
    pub node: NodeId,
    pub code: Code,
}
