//! The reasons why an operation does not move. Users see them in its status.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::time::Timestamp;

use crate::fleet::Fleet;

/// Why an operation does not move at the moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingOn {
    /// The node that the operation waits for. `None`: it waits for the control plane, or for time
    /// to pass.
    pub node: Option<NodeId>,
    pub reason: Code,
    pub message: String,
    pub since: Timestamp,
}

impl WaitingOn {
    pub fn new(
        node: Option<&NodeId>,
        reason: Code,
        message: impl Into<String>,
        since: Timestamp,
    ) -> Self {
        Self {
            node: node.cloned(),
            reason,
            message: message.into(),
            since,
        }
    }

    /// The routine wait for an agent that has yet to find a new leader.
    pub(crate) fn reconnecting(node: &NodeId, since: Timestamp) -> Self {
        let message = format!("{node} has yet to report after the election");
        Self::new(Some(node), Code::IN_PROGRESS, message, since)
    }
}

/// Makes the waits for reconnecting agents routine, so that kctl suggests no excuse for them.
pub(crate) fn explain_election(waits: &mut [WaitingOn], fleet: &Fleet, now: Timestamp) {
    for wait in waits {
        if wait.reason == Code::AGENT_UNREACHABLE
            && let Some(node) = &wait.node
            && fleet.is_reconnecting(node, now)
        {
            *wait = WaitingOn::reconnecting(node, wait.since);
        }
    }
}

/// Why each live operation does not move.
pub type WaitingReport = BTreeMap<OperationId, Vec<WaitingOn>>;

/// Puts a person's reason in parentheses. An empty reason gives an empty text.
pub(crate) fn format_reason(reason: &str) -> String {
    if reason.is_empty() {
        String::new()
    } else {
        format!(" ({reason})")
    }
}
