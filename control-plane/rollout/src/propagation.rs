//! Waits until Kong's workers use a plugin configuration that was written.
//!
//! No API tells when they do. So the leader waits for the longest delay that Kong's settings allow.
//! It does so for idle nodes too, because their next request may come at any moment.

use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::KongState;
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::ClusterState;

use super::fleet::Fleet;
use super::round::PlanningRound;
use super::waiting::WaitingOn;

/// Returns the wait until all workers use the configurations that were written at `written_at`. The
/// `writer` node need not poll the database for them.
pub(super) fn check_propagation(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    writer: Option<&NodeId>,
    written_at: Timestamp,
) -> Option<WaitingOn> {
    // Each running Kong first polls its database, and then its workers rebuild their plugins. The
    // slowest Kong decides.
    let mut delay_ms: u64 = 0;
    for (node, _) in state.nodes_of(group) {
        let Some(status) = fleet.status(node) else {
            continue;
        };
        let kong = &status.kong;
        if kong.state != KongState::Running {
            continue;
        }
        let poll_ms = if writer == Some(node) {
            0
        } else {
            kong.poll_ms
        };
        delay_ms = delay_ms.max(poll_ms.saturating_add(kong.rebuild_ms));
    }
    (now.since(written_at) < delay_ms).then(|| wait_for_workers(written_at, delay_ms))
}

pub(super) fn wait_for_workers(written_at: Timestamp, delay_ms: u64) -> WaitingOn {
    let seconds = delay_ms.div_ceil(1000);
    let message = format!("up to {seconds} s until every worker serves the configurations");
    WaitingOn::new(None, Code::PROPAGATION, message, written_at)
}

/// As [`check_propagation`], for configurations that a node of the operation's group has written.
pub(super) fn check_group_propagation(
    round: &PlanningRound<'_>,
    written_at: Timestamp,
) -> Option<WaitingOn> {
    let group = &round.operation.group;
    // The task of writing can move between nodes, so the writer is certain only if the group has a
    // single node.
    let mut nodes = round.state.nodes_of(group).map(|(node, _)| node);
    let only_node = match (nodes.next(), nodes.next()) {
        (Some(node), None) => Some(node),
        _ => None,
    };
    check_propagation(
        round.state,
        round.fleet,
        round.now,
        group,
        only_node,
        written_at,
    )
}
