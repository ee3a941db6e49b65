//! Takes a node out of the cluster.
//!
//! 1. A person decommissions the node. From then on, no operation waits for it.
//! 2. Its desired state (*spec*) lists every plugin for removal, also those that the group removes
//!    meanwhile. If the node keeps its plugins, the spec names none.
//! 3. Its agent reports that it has followed this spec, or that Kong is down.
//! 4. The leader proposes `Forget`, which deletes the node unless the agent has restarted since. A
//!    [`NodeTombstone`] remains, so that the node cannot return without approval.
//!
//! A *grant* is the log position that allows a node to act, and that its report quotes. Each step
//! of an operation has an entry with the progress of each of its nodes.

use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Grant;

use super::{node_mut, unknown_node};
use crate::state::command::{LogStamp, Rejection};
use crate::state::entities;
use crate::state::model::{ClusterState, Decommissioning, Node, NodeTombstone};
use crate::state::operation::{NodeStep, NodeVerdict, Operation, Phase};
use crate::state::rejections::superseded;

/// Lets the node begin to leave. If a person has `attested` that its machine no longer exists, the
/// node is removed at once.
pub(super) fn decommission(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
    attested: bool,
    reason: String,
) -> Result<(), Rejection> {
    let group = group_of(state, node)?;
    if let Some(operation) = state
        .live_operations()
        .find(|operation| operation.group == *group && is_indispensable(state, operation, node))
    {
        let label = state.label(operation);
        let message = format!(
            "{node} is the last node of {label}; without it, the operation has nothing to do"
        );
        let hint = format!("wait until it ends, or {}", label.suggest_abort());
        return Err(Rejection::new(Code::EXCUSE_LAST_NODE, message).hint(hint));
    }

    if attested {
        remove_with_tombstone(state, at, node);
        return Ok(());
    }
    let keeps_plugins = false;
    begin_leaving(state, at, node, reason, keeps_plugins);
    Ok(())
}

/// Whether the operation needs a node, and all its others are leaving, deleted, or containers that
/// have stopped reporting.
fn is_indispensable(state: &ClusterState, operation: &Operation, node: &NodeId) -> bool {
    // An operation that rolls back or deletes files may end without nodes, and could not be aborted
    // either.
    if operation.phase == Phase::RollingBack || operation.is_past_point_of_no_return() {
        return false;
    }
    let nodes = operation.nodes();
    nodes.contains(node)
        && !nodes
            .iter()
            .any(|other| other != node && state.is_staying(other))
}

/// Lets the node begin to leave without removing its plugins.
pub(super) fn leave_with_plugins(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
    reason: String,
) -> Result<(), Rejection> {
    // In the middle of an operation, the node might keep a release that is rolled back, or half a
    // removal.
    ensure_no_operation(state, node, |operation| {
        operation.nodes().contains(node) && !operation.is_excused(node)
    })?;
    let keeps_plugins = true;
    begin_leaving(state, at, node, reason, keeps_plugins);
    Ok(())
}

fn begin_leaving(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
    reason: String,
    keeps_plugins: bool,
) {
    if let Some(record) = state.nodes.get_mut(node) {
        // A hold forbids all changes on the node. With it, the node could neither remove its
        // plugins nor return to its load balancer.
        record.hold = None;
        record.leaving = Some(Decommissioning {
            grant: at.grant(),
            since: at.proposed_at,
            reason,
            keeps_plugins,
        });
    }
    remove_from_operations(state, at, node);
}

pub(super) fn cancel_decommissioning(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
) -> Result<(), Rejection> {
    // Any running operation is in the way, because it has taken its steps without this node.
    ensure_no_operation(state, node, |_any_operation| true)?;
    let record = node_mut(state, node)?;
    record.leaving = None;
    // A new grant lets the agent repeat changes that have failed.
    record.retry_grant = Some(at.grant());
    Ok(())
}

/// Rejects a change of the node while its group runs an operation for which `is_in_the_way` holds.
fn ensure_no_operation(
    state: &ClusterState,
    node: &NodeId,
    is_in_the_way: impl Fn(&Operation) -> bool,
) -> Result<(), Rejection> {
    let group = group_of(state, node)?;
    let Some(operation) = state
        .live_operations()
        .find(|operation| operation.group == *group && is_in_the_way(operation))
    else {
        return Ok(());
    };
    let label = state.label(operation);
    let message = format!(
        "{label} is changing {} in the group of node {node}",
        operation.plugin
    );
    let hint = format!("repeat this when it has ended: {}", label.suggest_watch());
    Err(Rejection::new(Code::PLUGIN_BUSY, message).hint(hint))
}

/// Checks the report on which the leader forgets a leaving node. It is identified by the number of
/// the agent start that sent it, and by the grant that it quoted.
pub(super) fn ensure_report_is_current(
    state: &ClusterState,
    node: &NodeId,
    boot_and_grant: Option<(u64, Grant)>,
) -> Result<(), Rejection> {
    let not_leaving = || superseded(format!("node {node} is not leaving"));
    let record = state.nodes.get(node).ok_or_else(not_leaving)?;
    let current_grant = record.leaving_grant().ok_or_else(not_leaving)?;
    // Commands in older logs do not identify their report.
    let Some((reported_boot, reported_grant)) = boot_and_grant else {
        return Ok(());
    };
    // An agent that has restarted since may have another disk, which has plugins again.
    if reported_boot != record.boot || reported_grant != current_grant {
        let message = format!(
            "node {node} got a new grant, or its agent has started again, since it reported this"
        );
        return Err(superseded(message));
    }
    Ok(())
}

/// Removes the node for good: its installation needs approval to return.
pub(in crate::state) fn remove_with_tombstone(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
) {
    let Some(record) = erase_record(state, node) else {
        return;
    };
    remove_from_operations(state, at, node);
    state.approved.remove(node);
    state.gone.insert(
        node.clone(),
        NodeTombstone {
            nonce: record.nonce,
            at: at.proposed_at,
            approved_boot: None,
        },
    );
}

/// Deletes the node's record, and forgets the plugins that it has yet to remove.
pub(in crate::state) fn erase_record(state: &mut ClusterState, node: &NodeId) -> Option<Node> {
    let record = state.nodes.remove(node)?;
    for group in state.groups.values_mut() {
        group.leftovers.retain(|_plugin, nodes_with_plugin| {
            nodes_with_plugin.remove(node);
            !nodes_with_plugin.is_empty()
        });
    }
    Some(record)
}

/// Removes the node from all steps that are not over, so that no operation waits for it.
///
/// A node that is still leaving keeps the entries in which it was verified. A deleted node loses
/// those too, because they would count for a new node with the same name.
fn remove_from_operations(state: &mut ClusterState, at: LogStamp, node: &NodeId) {
    let is_deleted = !state.nodes.contains_key(node);
    for operation in state
        .operations
        .values_mut()
        .filter(|operation| !operation.phase.has_ended())
    {
        remove_from_open_steps(operation, at, node, |entry| {
            is_deleted || entry.verdict != Some(NodeVerdict::Verified)
        });
    }
}

/// Removes those of the node's entries that `should_remove` selects from the steps that are not
/// over.
pub(in crate::state) fn remove_from_open_steps(
    operation: &mut Operation,
    at: LogStamp,
    node: &NodeId,
    should_remove: impl Fn(&NodeStep) -> bool,
) {
    let was_in_current_step = operation
        .current_step()
        .is_some_and(|step| step.nodes.contains_key(node));
    for step in operation.steps.iter_mut().filter(|step| !step.is_over()) {
        if step
            .nodes
            .get(node)
            .is_some_and(|entry| should_remove(entry))
        {
            step.nodes.remove(node);
        }
    }
    if was_in_current_step {
        // A removal's wave may have waited only for this node. Once it is complete, an agent
        // scans Kong for the plugin's configurations, because people may have added some meanwhile.
        entities::request_scan_if_wave_complete(operation, at, operation.cursor);
    }
}

/// Removes from the steps that are not over: deleted nodes, leaving nodes, and containers that have
/// stopped reporting. Newly added steps may name such nodes, because the leader built them from an
/// earlier state or from earlier steps.
pub(in crate::state) fn drop_non_staying_nodes(state: &mut ClusterState, operation: &OperationId) {
    if let Some(operation) = state.operations.get_mut(operation) {
        for step in operation.steps.iter_mut().filter(|step| !step.is_over()) {
            step.nodes
                .retain(|node, _| state.nodes.get(node).is_some_and(Node::is_staying));
        }
    }
}

fn group_of<'a>(state: &'a ClusterState, node: &NodeId) -> Result<&'a GroupName, Rejection> {
    let record = state.nodes.get(node).ok_or_else(|| unknown_node(node))?;
    Ok(&record.group)
}
