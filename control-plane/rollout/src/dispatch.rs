//! Chooses the nodes that may begin the current step of an operation.
//!
//! Reloads have two limits: the operation's `max_parallel`, and half of the group's nodes over all
//! operations.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::{GroupName, NodeId};
use kctl_state::state::command::Command;
use kctl_state::state::operation::OperationStep;

use super::round::{Decision, PlanningRound};
use super::{barrier, batch, limits, migrations, rescue, traffic};

/// Lets as many nodes act as the limits allow. None acts outside of a maintenance window, while a
/// person has put it or its group on hold, or while another operation of the same batch is behind.
///
/// `reloading` has the nodes that may be reloading for any operation, by group.
pub(super) fn decide(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    reloading: &mut BTreeMap<GroupName, BTreeSet<NodeId>>,
) -> Decision {
    let operation = round.operation;
    let obstacle = batch::check_siblings_caught_up(round, step)
        .or_else(|| limits::check_group_open(round, step.kind))
        .or_else(|| migrations::check_earlier_teardown(round, step));
    if let Some(waiting) = obstacle {
        return Decision::wait([waiting]);
    }

    // Nodes that retry after a failure are not subject to the limits on reloads.
    let mut nodes = barrier::find_nodes_to_retry(round, step);
    // The nodes that have no verdict, and no permission to act (grant) yet.
    let mut new_nodes: Vec<_> = step
        .open_nodes()
        .filter(|(_, entry)| entry.grant.is_none())
        .map(|(node, _)| node.clone())
        .collect();

    // Leave out held nodes before the limits apply, so that they do not count. Usually no node is
    // held, and with thousands of nodes it matters to skip the lookups then.
    let mut waits = Vec::new();
    let records = &round.state.nodes;
    if records.values().any(|record| record.hold.is_some()) {
        for node in nodes.iter().chain(&new_nodes) {
            let record = records.get(node);
            waits.extend(limits::check_node_hold(round, node, record));
        }
        nodes.retain(|node| !round.state.is_held(node));
        new_nodes.retain(|node| !round.state.is_held(node));
    }
    if step.kind.reloads() {
        let reloading = reloading.entry(operation.group.clone()).or_default();
        new_nodes = limit_reloads(round, step, new_nodes, reloading);
    }

    nodes.extend(new_nodes);
    let command = (!nodes.is_empty()).then(|| Command::Dispatch {
        operation: operation.id.clone(),
        step: operation.cursor,
        nodes,
    });
    Decision { command, waits }
}

/// Selects the candidates that may reload now, and adds them to the group's `reloading` nodes.
fn limit_reloads(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    candidates: Vec<NodeId>,
    reloading: &mut BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let operation = round.operation;
    // At most half of a group's nodes reload at the same time, whatever the policies allow.
    let group_limit = (round.state.nodes_of(&operation.group).count() / 2).max(1);
    let own_reloads = step
        .acting_nodes()
        .filter(|node| rescue::counts_as_reloading(round, node))
        .count();
    // On the way back to a former release, a node that cannot reload, such as a held one, counts
    // against neither limit. It would otherwise block the other nodes.
    let stuck_nodes = reloading
        .iter()
        .filter(|node| !rescue::counts_as_reloading(round, node))
        .count();
    let mut reloads_left = operation.policy.max_parallel.saturating_sub(own_reloads);

    let mut selected = Vec::new();
    for node in candidates {
        // A node that already reloads for another operation is not counted again.
        let has_group_room =
            reloading.contains(&node) || reloading.len() - stuck_nodes < group_limit;
        let has_room = reloads_left > 0 && has_group_room;
        // A reload that takes a harmful release away may exceed both limits.
        if has_room || traffic::is_urgent(round, step, &node) {
            reloads_left = reloads_left.saturating_sub(1);
            reloading.insert(node.clone());
            selected.push(node);
        }
    }
    selected
}
