//! Judges a change by what Kong's clients get, and stops a change that harms them.
//!
//! Agents only count. The leader judges, because only it can compare nodes. It keeps no history of
//! its own, so a new leader reaches the same verdict. `docs/reference/traffic.md` has the user's view.
//!
//! From measurements to findings:
//!
//! - `node_traffic`: one node's report, on the leader's clock
//! - [`verdict`]: the statistics, which turn timelines into findings of harm
//! - [`changed_node`]: a node that has a change, with its findings
//! - `total_failure`: requests of which none succeeds
//! - `reverts`: earlier changes that were rolled back or undone
//! - `lua_errors`: which change an uncaught error belongs to
//! - [`ongoing`]: which uncaught errors still occur
//! - `onset`: when other harm began
//!
//! From findings to decisions:
//!
//! - [`watch`]: which harm stops an operation or a revision, and how long it waits for traffic
//! - `release` and `wave`, `removal`, `revision`: build that watch, and act on it
//! - [`later`]: reports harm outside of a watch
//! - [`summary`]: tells the user what was checked

pub mod changed_node;
pub mod later;
pub mod lua_errors;
pub mod node_traffic;
pub mod ongoing;
mod onset;
pub mod release;
pub(super) mod removal;
mod reverts;
pub(super) mod revision;
pub mod summary;
mod total_failure;
pub mod verdict;
pub mod watch;
pub(super) mod wave;

use kctl_protocol::codes::Code;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::TrafficReport;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{OperationStep, StepKind};

use super::fleet::Fleet;
use super::round::PlanningRound;

/// Whether `plugin` throws errors on the node, or the node's clients suffer from a change. Harm on
/// single routes is a verdict on the whole group; see [`later::routes`].
pub fn is_harmed(
    state: &ClusterState,
    fleet: &Fleet,
    node: &NodeId,
    plugin: &PluginName,
    now: Timestamp,
) -> bool {
    if ongoing::is_throwing(state, fleet, node, plugin.as_str(), now) {
        return true;
    }
    // Growing memory is reported to the user, but does not count as harm to clients.
    later::find_harm(state, fleet, node, now)
        .iter()
        .any(|harm| harm.failure.code != Code::MEMORY_GROWS)
}

/// Whether requests arrive at the node.
pub fn is_busy(fleet: &Fleet, node: &NodeId) -> bool {
    traffic_report(fleet, node).is_some_and(|report| report.busy)
}

/// The fault that hides the node's logs, if any.
pub fn find_log_fault<'a>(fleet: &'a Fleet, node: &NodeId) -> Option<&'a str> {
    traffic_report(fleet, node)?.log_fault.as_deref()
}

/// Whether the node may reload at once, beyond the limits on parallel reloads, because the step
/// takes a harmful release away.
pub(super) fn is_urgent(round: &PlanningRound<'_>, step: &OperationStep, node: &NodeId) -> bool {
    let operation = round.operation;
    if step.kind != StepKind::Restore && !operation.policy.urgent {
        return false;
    }
    // Nodes that are drained or restarted keep to the limits, or the whole group would be out.
    let stays_in_service =
        traffic_report(round.fleet, node).is_some_and(|report| !report.interrupts);
    // The group's verdict on routes has made the operation urgent, so the node's hint is enough.
    let has_harmed_route =
        operation.policy.urgent && later::routes::has_suspicion(round.fleet, node);
    stays_in_service
        && (has_harmed_route
            || is_harmed(round.state, round.fleet, node, &operation.plugin, round.now))
}

fn traffic_report<'a>(fleet: &'a Fleet, node: &NodeId) -> Option<&'a TrafficReport> {
    fleet.status(node)?.traffic.as_ref()
}
