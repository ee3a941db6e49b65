//! Accepts an agent that the leader has rejected, once a person approves it.
//!
//! An agent names its installation by a random `nonce`, and numbers its starts in `boot`. The
//! leader rejects an agent of another installation, of a decommissioned node, or whose state was
//! restored from an old copy.
//!
//! A [`Grant`] is the position in the Raft log at which a node was told to do a step. `Node::since`
//! is the position at which its agent was accepted. Steps from before that no longer count.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::sync::Arc;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Grant;

use super::node_mut;
use crate::state::command::{LogStamp, Rejection};
use crate::state::model::ClusterState;
use crate::state::operation::{NodeVerdict, Operation};
use crate::state::rejections::superseded;
use crate::state::step_nodes;

/// The log entry since which the node has its current installation; zero for an unknown node.
pub fn known_since(state: &ClusterState, node: &NodeId) -> Grant {
    state
        .nodes
        .get(node)
        .map(|record| record.since)
        .unwrap_or_default()
}

/// Rejects an outdated approval, which would replace an agent that was accepted in the meantime.
/// `since` is the result of [`known_since`] at the time of the approval; older logs have none.
pub(super) fn ensure_no_agent_accepted_since(
    state: &ClusterState,
    node: &NodeId,
    since: Option<Grant>,
) -> Result<(), Rejection> {
    if since.is_some_and(|since| since != known_since(state, node)) {
        let message = format!("another agent was accepted as node {node} in the meantime");
        return Err(superseded(message).hint("kctl node list"));
    }
    Ok(())
}

/// Accepts a rejected agent. It is assumed to know nothing, so it has to prove again what the
/// former agent proved in steps that are not over.
pub(super) fn readmit(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
    nonce: String,
    boot: u64,
) -> Result<(), Rejection> {
    // A decommissioned node gets a record again only when its agent connects. Until then, its
    // tombstone says from which start on the agent may return.
    if let Some(tombstone) = state.gone.get_mut(node)
        && tombstone.nonce == nonce
    {
        tombstone.approved_boot = Some(boot);
        return Ok(());
    }

    let record = node_mut(state, node)?;
    if record.nonce != nonce {
        // The new installation is a successor: it takes over the plugins of the former one.
        record.replaces_former_agent = true;
    }
    record.nonce = nonce;
    record.boot = boot;
    record.since = at.grant();
    if record.leaving.is_some() && !Mutant::LeaverWaitedFor.is_planted() {
        // No operation waits for a leaving node, so it has nothing to prove again.
        return Ok(());
    }

    let group = record.group.clone();
    for operation in state.operations.values_mut() {
        if !operation.phase.has_ended() && operation.group == group {
            reset_progress(operation, node);
            step_nodes::add_joining_node(operation, &state.nodes, node);
        }
    }
    Ok(())
}

/// Makes the node start over in each step that is not over, unless it was excused from that step.
fn reset_progress(operation: &mut Operation, node: &NodeId) {
    for step in operation.steps.iter_mut().filter(|step| !step.is_over()) {
        if let Some(entry) = step.nodes.get_mut(node)
            && entry.verdict != Some(NodeVerdict::Excused)
        {
            *entry = Arc::default();
        }
    }
}

/// Whether the agent's state was restored from an old copy. `generation` is the log index of the
/// desired state that the agent has. If the agent has completed a step that was granted at a later
/// index, it must have lost a newer state.
pub fn has_outdated_state(state: &ClusterState, node: &NodeId, generation: u64) -> bool {
    let Some(since) = state.nodes.get(node).map(|record| record.since) else {
        return false;
    };
    state
        .live_operations()
        .flat_map(|operation| &operation.steps)
        .filter_map(|step| step.nodes.get(node))
        .filter(|entry| entry.verdict == Some(NodeVerdict::Verified))
        .filter_map(|entry| entry.grant)
        // Earlier grants were for a former installation.
        .filter(|grant| *grant > since)
        .any(|grant| grant.index > generation)
}
