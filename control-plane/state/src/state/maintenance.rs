//! Applies the changes that people make to nodes.
//!
//! A hold keeps kctl from changing a node. `leaving` takes a node out of the cluster, `readmission`
//! accepts a rejected agent, and `group` changes the settings of a whole group.

mod group;
mod leaving;
mod readmission;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;

use super::command::{Event, LogStamp, Rejection};
use super::model::{ClusterState, Hold, Node};
pub use super::stored::maintenance::{GroupChange, NodeChange};
pub use group::MAX_WINDOWS;
pub(super) use group::{change_group, is_already_applied_to_group};
pub(super) use leaving::{
    drop_non_staying_nodes, erase_record, remove_from_open_steps, remove_with_tombstone,
};
pub use readmission::{has_outdated_state, known_since};

/// The rejection `NODE_NOT_FOUND`.
pub fn unknown_node(node: &NodeId) -> Rejection {
    Rejection::new(Code::NODE_NOT_FOUND, format!("there is no node {node}")).hint("kctl node list")
}

fn node_mut<'a>(state: &'a mut ClusterState, node: &NodeId) -> Result<&'a mut Node, Rejection> {
    state.nodes.get_mut(node).ok_or_else(|| unknown_node(node))
}

/// Whether the node already is as `change` wants it.
pub(super) fn is_already_applied(state: &ClusterState, node: &NodeId, change: &NodeChange) -> bool {
    let Some(record) = state.nodes.get(node) else {
        return false;
    };
    match change {
        NodeChange::Hold { drain } => record
            .hold
            .as_ref()
            .is_some_and(|hold| hold.drain == *drain),
        NodeChange::Unhold => record.hold.is_none(),
        NodeChange::Decommission { attested } => {
            let is_removing_plugins = record.leaving.is_some() && !record.keeps_plugins();
            // Attesting that the machine is gone still has an effect: it deletes the node at once.
            is_removing_plugins && !attested
        }
        NodeChange::LeaveWithPlugins => record.keeps_plugins(),
        NodeChange::Stay => record.leaving.is_none(),
        // These have an effect every time.
        NodeChange::Forget { .. } | NodeChange::Reconcile | NodeChange::Readmit { .. } => false,
    }
}

/// Applies the command `ChangeNode`.
pub(super) fn change_node(
    state: &mut ClusterState,
    at: LogStamp,
    node: NodeId,
    change: NodeChange,
    reason: String,
) -> Result<Vec<Event>, Rejection> {
    let event = Event::NodeChanged {
        node: node.clone(),
        verb: change.verb().into(),
    };
    if is_already_applied(state, &node, &change) {
        return Ok(vec![event]);
    }

    match change {
        NodeChange::Hold { drain } => {
            node_mut(state, &node)?.hold = Some(Hold {
                reason,
                since: at.proposed_at,
                drain,
            });
        }
        NodeChange::Unhold => node_mut(state, &node)?.hold = None,
        // A new grant lets the agent repeat the changes that have failed.
        NodeChange::Reconcile => node_mut(state, &node)?.retry_grant = Some(at.grant()),
        NodeChange::Decommission { attested } => {
            leaving::decommission(state, at, &node, attested, reason)?;
        }
        NodeChange::LeaveWithPlugins => leaving::leave_with_plugins(state, at, &node, reason)?,
        NodeChange::Stay => leaving::cancel_decommissioning(state, at, &node)?,
        // The node has finished leaving. `answer` identifies the agent's report that says so.
        NodeChange::Forget { answer, .. } => {
            leaving::ensure_report_is_current(state, &node, answer)?;
            remove_with_tombstone(state, at, &node);
        }
        // `nonce` identifies the agent's installation, and `boot` is the number of its start.
        NodeChange::Readmit { nonce, boot, since } => {
            readmission::ensure_no_agent_accepted_since(state, &node, since)?;
            readmission::readmit(state, at, &node, nonce, boot)?;
        }
    }

    state.mark_specs_changed(at);
    Ok(vec![event])
}
