//! Registers nodes, when their agents connect, restart, or report other facts about their Kong.
//!
//! An agent names its installation by a random `nonce`, and numbers its starts in `boot`. A node
//! keeps its installation and its group, and an older start never replaces a newer one. A node that
//! joins takes part in its group's running operations.
//!
//! A decommissioned node leaves a tombstone in `state.gone`. If a person approves its return, the
//! tombstone's `approved_boot` holds the oldest start that may register.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::codes::Code;
use kctl_protocol::format::Format;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::nonce;
use kctl_protocol::spec::KongFacts;

use super::command::{Command, Event, LogStamp, Rejection};
use super::model::{ClusterState, Node, NodeFacts};
use super::operation::OperationKind;
use super::rejections::superseded;
use super::step_nodes;

/// The command that registers a node that connects or reports; `None` if its record is up to date.
pub fn plan_registration(
    state: &ClusterState,
    node: &NodeId,
    group: &GroupName,
    nonce: &str,
    boot: u64,
    agent_format: Format,
    kong: &KongFacts,
) -> Option<Command> {
    let existing = state.nodes.get(node);
    let facts = NodeFacts {
        other_format: (agent_format != Format::CURRENT).then_some(agent_format),
        ..NodeFacts::from_report(existing, kong)
    };
    let is_unchanged = existing.is_some_and(|record| {
        &record.group == group
            && record.nonce == nonce
            && record.boot == boot
            && record.facts == facts
    });
    if is_unchanged {
        return None;
    }
    Some(Command::RegisterNode {
        node: node.clone(),
        group: group.clone(),
        nonce: nonce.to_owned(),
        boot,
        facts,
    })
}

/// Applies the command `RegisterNode`: adds the node, or updates its start and its facts.
pub(super) fn register_node(
    state: &mut ClusterState,
    at: LogStamp,
    id: NodeId,
    group: GroupName,
    nonce: String,
    boot: u64,
    facts: NodeFacts,
) -> Result<Vec<Event>, Rejection> {
    validate_agent(state, &id, &group, &nonce, boot)?;

    // Compare with the former record before it is overwritten.
    let existing = state.nodes.get(&id);
    let joined = existing.is_none();
    let has_admin_api_changed =
        existing.is_some_and(|record| record.facts.has_admin_api != facts.has_admin_api);

    match state.nodes.get_mut(&id) {
        Some(node) => {
            node.boot = boot;
            node.facts = facts;
        }
        None => {
            let node = new_node(state, at, group.clone(), nonce, boot, facts);
            state.nodes.insert(id.clone(), node);
        }
    }

    // Adjust running operations last, because a node's place in them depends on the stored facts.
    if has_admin_api_changed {
        follow_admin_api_change(state, at, &id, &group);
    }
    if joined {
        state.mark_specs_changed(at);
        join(state, &id, &group);
    }
    Ok(vec![Event::NodeRegistered { node: id, joined }])
}

/// Adjusts the work of a node that has gained or lost its Admin API.
fn follow_admin_api_change(state: &mut ClusterState, at: LogStamp, id: &NodeId, group: &GroupName) {
    // A leftover is a removed plugin that some nodes still have. Nodes with an Admin API get the
    // task to scan Kong for its configurations, so that task may move to another node's spec.
    if let Some(group) = state.groups.get(group)
        && !group.leftovers.is_empty()
    {
        state.mark_specs_changed(at);
    }

    // In a removal, the nodes with an Admin API unload the plugin first.
    for operation in state.operations.values_mut() {
        if operation.kind == OperationKind::Remove && !operation.phase.has_ended() {
            step_nodes::reorder_node(operation, &state.nodes, id);
        }
    }
}

/// Checks that this start of an agent may speak for the node.
fn validate_agent(
    state: &ClusterState,
    id: &NodeId,
    group: &GroupName,
    nonce: &str,
    boot: u64,
) -> Result<(), Rejection> {
    ensure_not_decommissioned(state, id, nonce)?;
    let existing = state.nodes.get(id);

    // Only the nonces of ephemeral nodes, such as containers, name a group.
    let is_ephemeral = state.former_format.has_ephemeral_nodes() && nonce::group(nonce).is_some();
    // Such a node joins only through the command `EphemeralChange::Arrive`. It also needs that to
    // return once it is silent, that is, has stopped reporting.
    let is_unknown_or_silent = existing.is_none_or(|record| record.silent_since().is_some());
    if is_ephemeral && is_unknown_or_silent {
        return Err(superseded(format!("the ephemeral node {id} has gone")));
    }

    // Check the installation first: the start numbers of two installations are not comparable.
    if let Some(existing) = existing {
        if existing.nonce != nonce {
            return Err(node_id_in_use(id));
        }
        check_group(id, existing, group)?;
    }

    if let Some(lowest) = find_lowest_allowed_boot(state, id, nonce)
        && boot < lowest
        && !Mutant::NoIncarnationCheck.is_planted()
    {
        let message = format!("a newer start of the agent of node {id} is already registered");
        return Err(superseded(message).hint("stop the older copy of the agent"));
    }
    Ok(())
}

/// The oldest start of this installation that may still register; `None` if any start may.
fn find_lowest_allowed_boot(state: &ClusterState, id: &NodeId, nonce: &str) -> Option<u64> {
    if let Some(record) = state.nodes.get(id) {
        return Some(record.boot);
    }
    match state.gone.get(id) {
        Some(tombstone) if tombstone.nonce == nonce => tombstone.approved_boot,
        _ => None,
    }
}

/// Rejects the installation of a decommissioned node, unless a person has approved it again.
pub(super) fn ensure_not_decommissioned(
    state: &ClusterState,
    id: &NodeId,
    nonce: &str,
) -> Result<(), Rejection> {
    if state
        .gone
        .get(id)
        .is_some_and(|tombstone| tombstone.nonce == nonce && tombstone.approved_boot.is_none())
    {
        return Err(Rejection::new(
            Code::NODE_DECOMMISSIONED,
            format!("node {id} was decommissioned"),
        )
        .hint(format!("to accept it again: kctl node approve {id}")));
    }
    Ok(())
}

pub(super) fn node_id_in_use(id: &NodeId) -> Rejection {
    let message = format!("node {id} is registered with another installation of its agent");
    Rejection::new(Code::NODE_ID_IN_USE, message).hint(format!(
        "give this node another id, or restore the agent's state directory; \
         if the former installation no longer exists: kctl node approve {id}"
    ))
}

pub(super) fn check_group(
    id: &NodeId,
    existing: &Node,
    group: &GroupName,
) -> Result<(), Rejection> {
    if existing.group == *group {
        return Ok(());
    }
    Err(Rejection::new(
        Code::WRONG_GROUPING,
        format!("node {id} belongs to group {}, not {group}", existing.group),
    )
    .hint("give the agent the group it was registered with"))
}

pub(super) fn new_node(
    state: &ClusterState,
    at: LogStamp,
    group: GroupName,
    nonce: String,
    boot: u64,
    facts: NodeFacts,
) -> Node {
    // All nodes of a group share one copy of its name.
    let group = state
        .groups
        .get_key_value(&group)
        .map_or(group, |(existing, _)| existing.clone());
    Node {
        // This position in the log. What an agent verified before it does not count for this node.
        since: at.grant(),
        ..Node::new(group, nonce, boot, at.proposed_at, facts)
    }
}

/// Makes a node that was just stored a part of its group and of the group's running operations.
pub(super) fn join(state: &mut ClusterState, id: &NodeId, group: &GroupName) {
    state.gone.remove(id);
    state.groups.entry(group.clone()).or_default();
    // Operations leave out nodes being decommissioned, and containers that stopped reporting.
    if !state.is_staying(id) {
        return;
    }
    for operation in state
        .operations
        .values_mut()
        .filter(|operation| !operation.phase.has_ended() && operation.group == *group)
    {
        step_nodes::add_joining_node(operation, &state.nodes, id);
    }
}

/// Allows the node's agent to move here from a cluster of `epoch`, the number that tells a restored
/// cluster from its original. The files on the node do not change.
pub(super) fn approve(
    state: &mut ClusterState,
    at: LogStamp,
    node: NodeId,
    epoch: u64,
) -> Result<Vec<Event>, Rejection> {
    let has_never_joined_a_cluster = epoch == 0;
    if epoch == state.epoch || has_never_joined_a_cluster {
        return Err(Rejection::new(
            Code::NOTHING_TO_APPROVE,
            format!("node {node} does not belong to a cluster of another epoch"),
        )
        .hint("kctl node list"));
    }
    let previously_approved = state.approved.insert(node.clone(), epoch);
    if previously_approved != Some(epoch) {
        state.mark_specs_changed(at);
    }
    Ok(vec![Event::NodeApproved { node }])
}
