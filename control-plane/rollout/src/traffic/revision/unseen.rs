//! Keeps the watch of a revision (a change of plugin configurations) open while faults hide the
//! traffic of every busy node.
//!
//! A revision cannot pause as an operation does, because all nodes have it already. So its watch
//! waits until a node shows its traffic again, or until a newer revision comes.

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;

use super::waits::MAX_OUTAGE_MS;
use crate::traffic::changed_node::ChangedNode;
use crate::traffic::node_traffic::{MAX_REPORT_AGE_MS, NodeTraffic};
use crate::traffic::verdict::finding::TrafficFinding;
use crate::traffic::watch::{Awaited, TrafficWatch};
use crate::waiting::WaitingOn;

/// Returns the wait for a node whose traffic a fault has hidden: a gap in its counts, as after a
/// restart, unreadable logs, or a downtime. Returns `None` if one busy node was watched in full.
///
/// An agent wrote the revision to Kong between `changed_at`, an estimate, and `written_at`.
pub(super) fn check(
    watch: &TrafficWatch<'_>,
    changed_at: Timestamp,
    written_at: Timestamp,
) -> Option<WaitingOn> {
    let mut running = Vec::from_iter(&watch.nodes);
    running.retain(|node| find_downtime_start(watch, node.traffic.node).is_none());
    let mut busy = running.iter().filter(|node| node.is_busy(watch.now));
    if busy.any(|node| node.has_complete_counts()) {
        return None;
    }
    let (with_logs, without_logs): (Vec<_>, Vec<_>) = running
        .into_iter()
        .partition(|node| node.traffic.report.log_fault.is_none());
    for node in &with_logs {
        if let Some(waiting) = check_after_gap(watch, node) {
            return Some(waiting);
        }
    }
    // None of these nodes needs more time after a gap, so a busy one has shown enough traffic.
    if with_logs.iter().any(|node| node.is_busy(watch.now)) {
        return None;
    }
    without_logs
        .iter()
        .find_map(|node| check_log_fault(node, written_at))
        .or_else(|| check_down(watch, changed_at, written_at))
}

/// Waits for more requests on a node whose counts have a gap since the change, until time is up.
fn check_after_gap(watch: &TrafficWatch<'_>, node: &ChangedNode<'_>) -> Option<WaitingOn> {
    // The time runs from when all workers had the change, or from the end of the gap if later.
    let time = watch.time_since(node.served_at.max(node.traffic.complete_since()));
    // A route looks harmed, but has had too few requests to be sure.
    let is_route_suspected = node.findings.iter().any(TrafficFinding::awaits_route);
    let needs_more = node.needs_requests_after_gap(time.watched_ms())
        || (is_route_suspected && !node.has_complete_counts());
    (needs_more && !time.is_over()).then(|| time.wait_for(&Awaited::Requests, None))
}

/// Waits for a node whose logs the agent cannot see, unless the node is known to be idle.
fn check_log_fault(node: &ChangedNode<'_>, written_at: Timestamp) -> Option<WaitingOn> {
    // Even without logs, the agent may have read Kong's counter of requests.
    let counts = node.since_change();
    let is_known_idle = counts.readings > 0 && counts.requests == 0;
    if is_known_idle || Mutant::BlindWavePasses.is_planted() {
        return None;
    }
    let name = node.traffic.node;
    let fault = node.traffic.report.log_fault.as_ref()?;
    let message = format!("Kong has the change, but kctl cannot check it on {name}: {fault}");
    let code = Code::TRAFFIC_UNSEEN;
    Some(WaitingOn::new(Some(name), code, message, written_at))
}

/// Waits for a node that may have had traffic, and went down after the change. The wait ends
/// [`MAX_OUTAGE_MS`] after the write.
fn check_down(
    watch: &TrafficWatch<'_>,
    changed_at: Timestamp,
    written_at: Timestamp,
) -> Option<WaitingOn> {
    if watch.now.since(written_at) >= MAX_OUTAGE_MS {
        return None;
    }
    // Search both lists: only the group has its nodes without measurements, and only the watch has
    // the data planes in other groups.
    let group_nodes = watch.state.nodes_of(watch.group).map(|(node, _)| node);
    let mut nodes = group_nodes.chain(watch.nodes.iter().map(|node| node.traffic.node));
    nodes.find_map(|name| {
        let down_since = find_downtime_start(watch, name)?;
        // This may be the time of the node's last report, and the node may have run on until its
        // next report was due.
        let was_down_before = changed_at.since(down_since) > MAX_REPORT_AGE_MS;
        let was_idle = watch.node(name).is_some_and(|node| {
            node.has_complete_counts() && !node.traffic.had_steady_traffic(changed_at)
        });
        // A node is not staying if it is being decommissioned, or is a container that went silent.
        if was_down_before || was_idle || !watch.state.is_staying(name) {
            return None;
        }
        let message = format!("Kong has the change, but {name} has stopped reporting its traffic");
        let code = Code::NODE_NOT_REPORTED;
        Some(WaitingOn::new(Some(name), code, message, down_since))
    })
}

/// Since when the node's agent is silent, or its Kong does not run.
fn find_downtime_start(watch: &TrafficWatch<'_>, node: &NodeId) -> Option<Timestamp> {
    let TrafficWatch { fleet, now, .. } = *watch;
    let last_seen = fleet.last_seen(node);
    let Some(report) = fleet.reports.get(node) else {
        return Some(last_seen);
    };
    // A busy node reports often, so a missing report shows before the node counts as lost.
    let is_overdue = NodeTraffic::of(fleet, node)
        .is_some_and(|traffic| traffic.report.busy && !traffic.is_fresh(now));
    // An agent that has just started reports no spec yet, and has not read any traffic either.
    let is_starting = report.status.spec_hash.is_empty();
    (is_overdue || is_starting || !fleet.is_kong_running(node, now))
        .then(|| report.unhealthy_since.unwrap_or(last_seen))
}
