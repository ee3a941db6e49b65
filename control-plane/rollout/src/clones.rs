//! Makes an operation wait while two machines run under one node id. A report from one machine says
//! nothing about the other, so it must not complete a step.
//!
//! Such clones have copies of the same agent state. The leader finds one when a second process of a
//! connected agent asks for a session (`Inventory::check_clone`). It keeps that only in memory,
//! because a new leader finds the clone again within seconds.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_state::state::operation::Phase;

use super::round::PlanningRound;
use super::waiting::WaitingOn;

pub const CODE: Code = Code::NODE_ID_IN_USE;

pub fn message(node: &NodeId) -> String {
    format!("two agents run as node {node}, and kctl sees the Kong of only one")
}

/// The error that the second agent gets.
pub fn fault(node: &NodeId) -> Fault {
    Fault::new(CODE, message(node))
}

/// Returns the reason to wait, if the node is cloned.
pub(super) fn check_node(round: &PlanningRound<'_>, node: &NodeId) -> Option<WaitingOn> {
    if !round.fleet.is_cloned(node, round.now) {
        return None;
    }
    // If the connected copy stops, the leader may reject the other until a person approves it. The
    // node still counts as cloned, because its last report came from the stopped copy.
    let awaits_approval = round.fleet.refused.contains_key(node);
    let message = if awaits_approval {
        format!(
            "one of two copies of the agent of {node} has stopped; to go on with the other: \
             kctl node approve {node}"
        )
    } else {
        message(node)
    };
    let since = round.operation.last_progress_at();
    Some(WaitingOn::new(Some(node), CODE, message, since))
}

/// Returns the reason to wait, if a node of the operation is cloned. Each barrier checks this,
/// because a clone may appear after its node was verified. A rollback does not wait here, and nodes
/// that have failed or were excused (`missed_nodes`) do not count.
pub(super) fn check_operation(round: &PlanningRound<'_>) -> Option<WaitingOn> {
    let operation = round.operation;
    if operation.phase == Phase::RollingBack {
        return None;
    }
    round
        .fleet
        .clones
        .keys()
        .filter(|node| operation.is_in_any_step(node) && !operation.missed_nodes().contains(*node))
        .find_map(|node| check_node(round, node))
}
