//! Applies `kctl operation excuse`: the operation's steps no longer wait for a node.
//!
//! The excuse becomes the node's verdict in every unfinished step. If a removal skips a
//! node in this way, the node's desired state keeps telling it to remove the plugin.

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;

use super::reject;
use crate::state::command::{LogStamp, Rejection};
use crate::state::cursor::operation_mut;
use crate::state::entities;
use crate::state::model::ClusterState;
use crate::state::operation::{Excuse, NodeVerdict, Operation};

/// Whether excusing the node would succeed.
pub fn can_excuse(operation: &Operation, node: &NodeId) -> bool {
    is_waited_for(operation, node) && !operation.is_last_unexcused_node(node)
}

pub(super) fn excuse(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    node: &NodeId,
    reason: String,
) -> Result<(), Rejection> {
    let operation = state.operation(id)?;
    let label = state.label(operation);
    if !operation.nodes().contains(node) {
        let message = format!("node {node} is not part of {label}");
        return Err(reject(&label, Code::NODE_NOT_FOUND, message));
    }
    if !is_waited_for(operation, node) {
        let message = format!("{label} does not wait for {node}");
        return Err(reject(&label, Code::NOTHING_TO_EXCUSE, message));
    }
    if operation.is_last_unexcused_node(node) {
        let message = format!(
            "{node} is the last node of {label}; without it, the operation has nothing to do"
        );
        return Err(Rejection::new(Code::EXCUSE_LAST_NODE, message).hint(label.suggest_abort()));
    }

    let operation = operation_mut(state, id)?;
    let excuse = Excuse {
        reason,
        at: at.proposed_at,
    };
    operation.interventions.excused.insert(node.clone(), excuse);
    for step in operation.steps.iter_mut().filter(|step| !step.is_over()) {
        step.excuse(node, at.proposed_at);
    }
    // After each wave of nodes, a removal scans Kong for new configurations of the plugin. If the
    // wave waited only for this node, request that scan now.
    if entities::request_scan_if_wave_complete(operation, at, operation.cursor) {
        state.mark_specs_changed(at);
    }
    Ok(())
}

/// Whether a step that is not over waits for the node, or has a failure of it.
fn is_waited_for(operation: &Operation, node: &NodeId) -> bool {
    operation
        .open_steps()
        .filter_map(|step| step.nodes.get(node))
        .any(|entry| matches!(entry.verdict, None | Some(NodeVerdict::Failed(_))))
}
