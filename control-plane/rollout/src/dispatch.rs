//! Chooses the nodes that may begin the current step of an operation.
//!
//! To *dispatch* a node is to give it a *grant*, the permission to act. A node is *open* until its
//! step has a result, and *acting* while it is open and has a grant.
//!
//! Reloads have two limits: the operation's `max_parallel` *slots*, and half of the group's nodes
//! over all operations.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::{GroupName, NodeId};
use kctl_state::state::command::Command;
use kctl_state::state::operation::Step;

use super::round::PlanningRound;
use super::{barrier, batch, limits, rescue, traffic};

impl PlanningRound<'_> {
    /// Lets as many nodes act as the policy, holds and windows, and the group's other operations
    /// allow.
    pub(super) fn plan_dispatch(
        &mut self,
        step: &Step,
        reloading: &mut BTreeMap<GroupName, BTreeSet<NodeId>>,
    ) -> Option<Command> {
        let operation = self.operation;
        // The whole step waits for the other operations of its batch (its *siblings*), and while
        // the group is on hold or outside its maintenance windows.
        let obstacle = batch::check_siblings_caught_up(self, step)
            .or_else(|| limits::check_group_open(self, step.kind));
        if let Some(waiting) = obstacle {
            return self.wait(waiting);
        }

        let mut retries = barrier::find_nodes_to_retry(self, step);
        let mut new_nodes: Vec<_> = step
            .open_nodes()
            .filter(|(_, entry)| entry.grant.is_none())
            .map(|(node, _)| node.clone())
            .collect();

        // Leave out held nodes before the limits apply, so that they use up no slot. Usually no
        // node is held, and with thousands of nodes it matters to skip the lookups then.
        if self.state.nodes.values().any(|node| node.hold.is_some()) {
            self.remove_held_nodes(&mut retries);
            self.remove_held_nodes(&mut new_nodes);
        }
        if step.kind.reloads() {
            let reloading = reloading.entry(operation.group.clone()).or_default();
            new_nodes = self.limit_reloads(step, new_nodes, reloading);
        }

        let mut nodes = retries;
        nodes.extend(new_nodes);
        (!nodes.is_empty()).then(|| Command::Dispatch {
            operation: operation.id.clone(),
            step: operation.cursor,
            nodes,
        })
    }

    /// Removes the nodes that a person has put on hold, and records a reason to wait for each.
    fn remove_held_nodes(&mut self, nodes: &mut Vec<NodeId>) {
        nodes.retain(|node| {
            let hold =
                limits::check_node_hold(node, self.state.nodes.get(node), &self.operation.id);
            let is_free = hold.is_none();
            self.waiting.extend(hold);
            is_free
        });
    }

    /// Selects the candidates that may reload now, and adds them to the group's `reloading` nodes.
    fn limit_reloads(
        &self,
        step: &Step,
        candidates: Vec<NodeId>,
        reloading: &mut BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let operation = self.operation;
        // At most half of a group's nodes reload at the same time, whatever the policies allow.
        let group_limit = (self.state.nodes_of(&operation.group).count() / 2).max(1);
        let used_slots = step
            .acting_nodes()
            .filter(|node| rescue::is_using_slot(self, node))
            .count();
        // On the way back to a former release, a stuck node counts against neither limit.
        let stuck_nodes = reloading
            .iter()
            .filter(|node| !rescue::is_using_slot(self, node))
            .count();
        let mut free_slots = operation.policy.max_parallel.saturating_sub(used_slots);

        let mut selected = Vec::new();
        for node in candidates {
            // A node that already reloads for another operation is not counted again.
            let has_group_room =
                reloading.contains(&node) || reloading.len() - stuck_nodes < group_limit;
            let has_room = free_slots > 0 && has_group_room;
            // A reload that takes a harmful release away may exceed both limits.
            if has_room || traffic::is_urgent(self, step, &node) {
                free_slots = free_slots.saturating_sub(1);
                reloading.insert(node.clone());
                selected.push(node);
            }
        }
        selected
    }
}
