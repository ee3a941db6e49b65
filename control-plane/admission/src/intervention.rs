//! Turns a person's request to pause, resume, promote, retry, excuse or abort into an intervention
//! at the operation's current step.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_rollout::runbook;
use kctl_state::state::ClusterState;
use kctl_state::state::operation::{Intervention, Operation, Phase};

use crate::request;

#[derive(Debug)]
pub enum InterventionRequest {
    Pause,
    Resume,
    /// Stops waiting at the current wave of nodes.
    Promote,
    Retry {
        failed_only: bool,
    },
    /// Lets the operation go on without this node.
    Excuse {
        node: String,
    },
    Abort,
    /// An abort on behalf of an undo. Unlike `Abort`, it is also allowed during a rollback.
    Undo,
}

impl InterventionRequest {
    pub fn resolve(
        &self,
        state: &ClusterState,
        operation: &Operation,
        reason: &str,
    ) -> Result<Intervention, Fault> {
        let from = operation.cursor;
        Ok(match self {
            Self::Pause => Intervention::Pause,
            Self::Resume => Intervention::Resume,
            Self::Promote => Intervention::Promote { step: from },
            Self::Retry { failed_only } => Intervention::Retry {
                from,
                steps: runbook::retry(operation, *failed_only),
            },
            Self::Excuse { .. } if reason.trim().is_empty() => {
                let message = "excusing a node needs a reason";
                return Err(Fault::new(Code::INVALID_REASON, message).hint("add -m REASON"));
            }
            Self::Excuse { node } => Intervention::Excuse {
                node: request::parse_node(node)?,
            },
            Self::Undo if operation.phase == Phase::RollingBack => Intervention::Undo,
            Self::Abort | Self::Undo => Intervention::Abort {
                from,
                steps: runbook::abort(state, operation),
            },
        })
    }

    /// Identifies the request and its verb, so that a retry is told apart from another request with
    /// the same id.
    pub fn body_hash(&self, request: &v1::StepInRequest) -> String {
        let verb = match self {
            Self::Pause => "pause".to_owned(),
            Self::Resume => "resume".to_owned(),
            Self::Promote => "promote".to_owned(),
            Self::Retry { failed_only } => format!("retry {failed_only}"),
            Self::Excuse { node } => format!("excuse {node}"),
            Self::Abort => "abort".to_owned(),
            Self::Undo => "undo".to_owned(),
        };
        format!("{verb} {}", request::body_hash(request))
    }
}
