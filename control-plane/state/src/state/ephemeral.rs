//! Applies the arrival, silence and departure of *ephemeral* nodes: containers and autoscaled
//! machines, which come and go without a person.
//!
//! The commands are `Arrive` when its agent first connects, `Excuse` once the leader stops hearing
//! from it, and finally `Forget`. Different machines may use one name over time, so an
//! [`AgentStart`] names the agent's installation (`nonce`) and the number of its start (`boot`).
//!
//! A node that arrives gets a new record, which replaces any earlier record of its name. If it has
//! plugins that the group lacks, its agent has to remove them (`Group::leftovers`).
//!
//! A silent node's Kong may still run. So the node leaves the steps of operations, but stays in the
//! state. Operations continue without it, and it has to remove later the plugins that they remove.
//! To take part again, it has to arrive again.
//!
//! An operation that misses only nodes that have probably ended, or are still starting
//! (`is_absent`), is a complete success; any other silent node makes it a partial one.
//!
//! A forgotten node leaves no record, not even in the audit log. Otherwise the state would grow
//! with every pod, and pods would push the changes of people out of the audit log.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod boot;

use std::collections::BTreeSet;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::spec::Grant;

use super::churn::{self, Departure};
use super::command::{Event, LogStamp, Rejection};
use super::maintenance::{self, known_since};
use super::model::{ClusterState, Ephemeral, NodeFacts};
use super::operation::OperationKind;
use super::registration;
use super::rejections::superseded;
use crate::desired::node_spec;

pub use super::stored::ephemeral::{AgentStart, EphemeralAgent, EphemeralChange};
pub use boot::boot_spec;

/// Applies the command `ChangeEphemeral`.
pub(super) fn change(
    state: &mut ClusterState,
    at: LogStamp,
    node: NodeId,
    change: EphemeralChange,
) -> Result<Vec<Event>, Rejection> {
    let event = Event::NodeChanged {
        node: node.clone(),
        verb: change.verb().into(),
    };
    match change {
        EphemeralChange::Arrive {
            agent,
            facts,
            replaces,
        } => {
            ensure_may_take_name(state, &node, &agent, replaces)?;
            arrive(state, at, &node, agent, facts);
        }
        EphemeralChange::Excuse { start, is_absent } => {
            ensure_start_is_registered(state, &node, &start)?;
            churn::record_departure(state, at, &node, Departure::Silent);
            if let Some(ephemeral) = state
                .nodes
                .get_mut(&node)
                .and_then(|record| record.ephemeral.as_mut())
            {
                ephemeral.silent_since.get_or_insert(at.proposed_at);
                ephemeral.is_absent = is_absent;
            }
        }
        EphemeralChange::Forget { start, cause } => {
            ensure_start_is_registered(state, &node, &start)?;
            forget(state, at, &node, cause);
        }
    }

    state.mark_specs_changed(at);
    Ok(vec![event])
}

/// Removes a node that has gone from its operations and from the state.
fn forget(state: &mut ClusterState, at: LogStamp, node: &NodeId, cause: Departure) {
    churn::record_departure(state, at, node, cause);

    // Only a decommissioned node leaves a tombstone, which keeps it from returning unapproved.
    let is_decommissioned = state
        .nodes
        .get(node)
        .is_some_and(|record| record.leaving.is_some());
    if is_decommissioned {
        maintenance::remove_with_tombstone(state, at, node);
        return;
    }

    maintenance::erase_record(state, node);
    // Also drop its approval, and the time at which it last restored plugin configurations.
    state.approved.remove(node);
    for group in state.groups.values_mut() {
        group.configs.healed.remove(node);
    }
}

/// Rejects a decision about a node whose agent has started again since, or was replaced.
fn ensure_start_is_registered(
    state: &ClusterState,
    node: &NodeId,
    start: &AgentStart,
) -> Result<(), Rejection> {
    if let Some(record) = state.nodes.get(node)
        && record.ephemeral.is_some()
    {
        let is_same_installation = record.nonce == start.nonce;
        let has_restarted = record.boot > start.boot;
        if (is_same_installation && !has_restarted) || Mutant::StaleGoodbyeCounts.is_planted() {
            return Ok(());
        }
    }
    Err(superseded(format!(
        "this start of the agent of {node} is no longer registered"
    )))
}

/// Checks that the agent may take the name. `replaces` identifies the record that the leader meant
/// to replace, by the log position at which that node was accepted.
fn ensure_may_take_name(
    state: &ClusterState,
    node: &NodeId,
    agent: &EphemeralAgent,
    replaces: Grant,
) -> Result<(), Rejection> {
    let current_record_since = known_since(state, node);
    if current_record_since != replaces {
        let message = format!("another agent was accepted as node {node} in the meantime");
        return Err(superseded(message));
    }
    registration::ensure_not_decommissioned(state, node, &agent.start.nonce)?;

    let Some(record) = state.nodes.get(node) else {
        return Ok(());
    };
    // Another installation never takes the name of a permanent node without approval.
    if record.ephemeral.is_none() && record.nonce != agent.start.nonce {
        return Err(registration::node_id_in_use(node));
    }
    registration::check_group(node, record, &agent.group)
}

/// Replaces the node's record, adds the node to running operations, and notes its leftovers.
fn arrive(
    state: &mut ClusterState,
    at: LogStamp,
    node: &NodeId,
    agent: EphemeralAgent,
    facts: NodeFacts,
) {
    let EphemeralAgent {
        group,
        start,
        forget_after_ms,
        plugins,
    } = agent;

    // For running operations, an earlier node of this name has now departed.
    churn::record_departure(state, at, node, Departure::Replaced);
    // Erase the old record in any case, but remember it if it is of the same installation.
    let former =
        maintenance::erase_record(state, node).filter(|former| former.nonce == start.nonce);

    let mut record =
        registration::new_node(state, at, group.clone(), start.nonce, start.boot, facts);
    record.ephemeral = Some(Ephemeral {
        forget_after_ms,
        silent_since: None,
        is_absent: false,
    });
    // If the same installation returns, an order to freeze or decommission it still applies.
    if let Some(former) = former {
        record.hold = former.hold;
        record.leaving = former.leaving;
    }
    state.nodes.insert(node.clone(), record);
    churn::record_arrival(state, node);
    registration::join(state, node, &group);

    if !Mutant::ReturnerKeepsRemoved.is_planted() {
        for plugin in find_unwanted_plugins(state, node, &group, &plugins) {
            let leftovers = &mut state.groups.entry(group.clone()).or_default().leftovers;
            leftovers
                .entry(plugin)
                .or_default()
                .insert(node.clone(), at.grant());
        }
    }
}

/// Those of the node's `plugins` that the group does not want there, and that nothing would remove.
pub fn find_unwanted_plugins(
    state: &ClusterState,
    node: &NodeId,
    group: &GroupName,
    plugins: &BTreeSet<PluginName>,
) -> Vec<PluginName> {
    let spec = node_spec(state, node);
    plugins
        .iter()
        .filter(|plugin| {
            !spec.plugins.contains_key(*plugin) && !is_being_removed(state, node, group, plugin)
        })
        .cloned()
        .collect()
}

/// Whether a running removal will take the plugin off this node, which it does in the right order.
fn is_being_removed(
    state: &ClusterState,
    node: &NodeId,
    group: &GroupName,
    plugin: &PluginName,
) -> bool {
    state.operation_on(group, plugin).is_some_and(|operation| {
        operation.kind == OperationKind::Remove
            && operation
                .open_steps()
                .any(|step| step.nodes.contains_key(node))
    })
}
