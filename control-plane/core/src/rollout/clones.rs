//! Two machines under one node id. A proof of one says nothing about the other, so no barrier accepts it.
//!
//! Clones share the installation. The leader finds one when a second process of a connected agent asks for a session
//! (`Inventory::check_clone`). That is soft state: a new leader finds the clone again within seconds.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::NodeId;

use super::{PlanningRound, WaitingOn};
use crate::state::operation::Phase;

pub const CODE: Code = Code::NODE_ID_IN_USE;

pub fn message(node: &NodeId) -> String {
    format!("two agents run as node {node}, and kctl sees the Kong of only one")
}

/// The answer to the second agent.
pub fn fault(node: &NodeId) -> Fault {
    Fault::new(CODE, message(node))
}

pub(super) fn waiting(round: &PlanningRound<'_>, node: &NodeId) -> Option<WaitingOn> {
    round.fleet.is_cloned(node, round.now).then(|| WaitingOn {
        node: Some(node.clone()),
        reason: CODE,
        message: if round.fleet.refused.contains_key(node) { format!("one of two copies of the agent of {node} has stopped; to go on with the other: kctl node approve {node}") } else { message(node) },
        since: round.operation.progressed_at(),
    })
}

/// Why the barrier waits although every node has its verdict: a clone may appear after its node was verified.
pub(super) fn before_passing(round: &PlanningRound<'_>) -> Option<WaitingOn> {
    let operation = round.operation;
    let takes_part = |node: &&NodeId| {
        operation.phase != Phase::RollingBack
            && operation
                .steps
                .iter()
                .any(|step| step.nodes.contains_key(*node))
            && !operation.unserved().contains(*node)
    };
    round
        .fleet
        .clones
        .keys()
        .filter(takes_part)
        .find_map(|node| waiting(round, node))
}
