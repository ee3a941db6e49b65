//! Finds out from the agents' reports whether Kong has any configuration of an operation's plugin.
//! Without one, no request runs the plugin, so a wave need not wait for requests.

use kctl_protocol::spec::{KongState, NodeStatus};
use kctl_state::state::operation::Operation;

use crate::round::PlanningRound;

/// Whether Kong may have configurations of the plugin. In doubt, the answer is yes.
pub(in crate::traffic) fn is_plugin_in_use(round: &PlanningRound<'_>) -> bool {
    let operation = round.operation;
    let mut has_admin_api_answer = false;
    for status in round.group_statuses().chain(hybrid_cluster_statuses(round)) {
        if shows_configurations(status, operation) {
            return true;
        }
        has_admin_api_answer |= has_admin_api_answered(status);
    }

    // No node has reported a configuration. That is conclusive if an Admin API has answered, or if
    // no node had the plugin before.
    let is_new_plugin = operation.previous.is_none() && !operation.adopt;
    let is_certainly_unused = has_admin_api_answer || is_new_plugin;
    !is_certainly_unused
}

/// Whether the node reports that its Kong has configurations of the operation's plugin.
fn shows_configurations(status: &NodeStatus, operation: &Operation) -> bool {
    let watch = status
        .traffic
        .as_ref()
        .and_then(|traffic| traffic.watches.get(&operation.plugin));
    status.kong.in_use.contains(operation.plugin.as_str())
        || watch.is_some_and(|watch| watch.configured)
}

/// Whether the status includes an answer of Kong's Admin API. The version shows that, but only
/// while Kong runs: the agent reads the version of a stopped Kong from the disk.
fn has_admin_api_answered(status: &NodeStatus) -> bool {
    let kong = &status.kong;
    let has_answered = kong.has_admin_api && !kong.version.is_empty();
    // After a restart, a Kong may still wait for its configuration to be posted.
    kong.state == KongState::Running && has_answered && !kong.awaits_config()
}

/// The statuses of all nodes in the group's hybrid Kong cluster, if it has one. The configurations
/// of data planes are known to their control plane, which may be in another group.
fn hybrid_cluster_statuses<'a>(
    round: &PlanningRound<'a>,
) -> impl Iterator<Item = &'a NodeStatus> + use<'a> {
    let reports = &round.fleet.reports;
    let cluster = round
        .group_statuses()
        .map(|status| &status.kong.cluster)
        .find(|cluster| !cluster.is_empty());
    cluster.into_iter().flat_map(move |cluster| {
        reports
            .values()
            .map(|report| &report.status)
            .filter(move |status| status.kong.cluster == *cluster)
    })
}
