//! Judges a change by what Kong's clients get, and stops a change that harms them.
//!
//! Agents only count. The leader judges, because only it can compare nodes. It keeps no history of
//! its own, so a new leader reaches the same verdict. `docs/reference/traffic.md` has the user's
//! view.
//!
//! From measurements to findings:
//!
//! - `node_traffic`: one node's report, on the leader's clock
//! - [`verdict`]: the statistics, which turn timelines into findings of harm
//! - [`changed_node`]: a node that has a change, with its findings
//! - `total_failure`: requests of which none succeeds
//! - `blame`: which of several changes at one time has caused a failure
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

mod blame;
pub mod changed_node;
pub mod later;
pub mod lua_errors;
pub mod node_traffic;
pub mod ongoing;
mod onset;
mod orphans;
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

/// Whether `plugin` throws errors on the node, or the node's clients suffer from a change. This
/// omits harm on single routes, which [`later::routes`] finds for a whole group at once.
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

/// Why the node's agent cannot see Kong's logs at the moment, if so.
pub fn find_log_fault<'a>(fleet: &'a Fleet, node: &NodeId) -> Option<&'a str> {
    traffic_report(fleet, node)?.log_fault.as_deref()
}

/// Whether the node may reload at once, beyond the limits on parallel reloads. It may if the step
/// takes a release back while the node's clients are harmed.
pub(super) fn is_urgent(round: &PlanningRound<'_>, step: &OperationStep, node: &NodeId) -> bool {
    let operation = round.operation;
    let is_rollback = step.kind == StepKind::Restore;
    // Admission marks an undo or a downgrade as urgent if it has found clients harmed.
    let is_urgent_undo = operation.policy.urgent;
    let takes_release_back = is_rollback || is_urgent_undo;
    if !takes_release_back || may_go_out_of_service(round.fleet, node) {
        return false;
    }
    // Admission has proved harm already, so a mere suspicion on one of the node's routes is enough.
    if is_urgent_undo && later::routes::has_suspicion(round.fleet, node) {
        return true;
    }
    is_harmed(round.state, round.fleet, node, &operation.plugin, round.now)
}

/// Whether a change may drain the node or restart its Kong. If all such nodes changed at once, none
/// would serve clients.
fn may_go_out_of_service(fleet: &Fleet, node: &NodeId) -> bool {
    traffic_report(fleet, node).is_none_or(|report| report.interrupts)
}

fn traffic_report<'a>(fleet: &'a Fleet, node: &NodeId) -> Option<&'a TrafficReport> {
    fleet.status(node)?.traffic.as_ref()
}
