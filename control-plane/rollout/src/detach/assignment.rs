//! Keeps an *applier* assigned to an operation: the one node that deletes or re-creates the
//! plugin's configurations (`entities`) through Kong's Admin API.
//!
//! The applier works under a lease. If it becomes unreachable, another node takes over only after
//! that lease has expired.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Stage;
use kctl_state::state::command::Command;
use kctl_state::state::operation::{EntityWork, StepKind};

use crate::applier::{self, Choice, CurrentApplier};
use crate::fleet::Liveness;
use crate::limits;
use crate::round::{Decision, PlanningRound};
use crate::waiting::WaitingOn;

/// Whether the node belongs to the cluster and can work on Kong's Admin API now.
fn is_reachable(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    round.state.nodes.contains_key(node) && round.fleet.can_use_admin_api(node, round.now)
}

/// Whether the node can do the operation's entity work. Entities can be re-created only on a node
/// that has the plugin enabled.
fn can_be_applier(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    if !is_reachable(round, node) {
        return false;
    }
    if round.operation.entity_work() != Some(EntityWork::Attach) {
        return true;
    }
    round
        .current_report(node)
        .and_then(|report| report.status.plugins.get(&round.operation.plugin))
        .is_some_and(|plugin| plugin.stage == Stage::Enabled)
}

/// Assigns an applier if the operation has none that can work, and adds it to `appliers`, the
/// appliers of all operations.
pub(super) fn decide(round: &PlanningRound<'_>, appliers: &mut BTreeSet<NodeId>) -> Decision {
    let operation = round.operation;

    // Only an unreachable applier may still be writing. The other reason to replace an applier is
    // that its Kong lacks the plugin, and such a Kong accepts none of the plugin's entities.
    let current = operation.applier.as_ref().map(|applier| CurrentApplier {
        node: &applier.node,
        may_be_writing: !is_reachable(round, &applier.node),
    });
    let candidates = round.state.nodes_of(&operation.group);
    let is_able = |node: &NodeId| can_be_applier(round, node);
    let successors = match applier::choose(round.fleet, round.now, current, candidates, is_able) {
        Choice::Keep => return Decision::default(),
        Choice::AwaitLease(node) => {
            let message =
                format!("{node} may still work on plugin configurations until its lease expires");
            return round.wait_for(node, unreachable_code(round, node), message);
        }
        Choice::Among(successors) => successors,
    };

    // Without a successor, an applier that only lacks the plugin keeps the task.
    let is_current_reachable = current.is_some_and(|applier| is_reachable(round, applier.node));
    if successors.is_empty() && is_current_reachable {
        return Decision::default();
    }
    assign_one_of(round, &successors, appliers)
}

fn assign_one_of(
    round: &PlanningRound<'_>,
    successors: &[&NodeId],
    appliers: &mut BTreeSet<NodeId>,
) -> Decision {
    let operation = round.operation;
    // The first applier begins the removal, so it waits while a person has paused the group, or
    // its maintenance window is closed. Later changes of the applier are always allowed.
    if operation.is_untouched()
        && let Some(waiting) = limits::check_group_open(round, StepKind::Detach)
    {
        return Decision::wait([waiting]);
    }

    // Prefer a node without a task, which spreads the work.
    let idle_node = successors.iter().find(|node| !appliers.contains(**node));
    let Some(&node) = idle_node.or(successors.first()) else {
        return wait_for_admin_api(round);
    };
    appliers.insert(node.clone());
    Decision::propose(Command::AssignApplier {
        operation: operation.id.clone(),
        node: node.clone(),
        replaces: operation.applier.as_ref().map(|applier| applier.grant),
    })
}

/// Reports why no node can be the applier.
fn wait_for_admin_api(round: &PlanningRound<'_>) -> Decision {
    let operation = round.operation;
    let nodes: Vec<_> = round
        .state
        .nodes_of(&operation.group)
        .filter(|(_, record)| record.facts.has_admin_api)
        .collect();
    if nodes.is_empty() {
        let message = format!("no node of group {} has an Admin API", operation.group);
        let since = operation.last_progress_at();
        return Decision::wait([WaitingOn::new(None, Code::NO_ADMIN_API, message, since)]);
    }
    let group = &operation.group;
    Decision::wait(nodes.into_iter().map(|(node, _)| {
        let message = format!("no node of group {group} with a running Admin API can be reached");
        round.waiting_on(node, unreachable_code(round, node), message)
    }))
}

fn unreachable_code(round: &PlanningRound<'_>, node: &NodeId) -> Code {
    if round.fleet.liveness(node, round.now) == Liveness::Live {
        Code::KONG_DOWN
    } else {
        Code::AGENT_UNREACHABLE
    }
}
