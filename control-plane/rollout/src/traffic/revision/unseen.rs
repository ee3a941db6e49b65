//! Keeps the watch of a revision (a change of plugin configurations) open while faults hide the
//! traffic of every busy node.
//!
//! A revision cannot pause as an operation does, because all nodes have it already. So its watch
//! waits until a node shows its traffic again, or until a later revision edits the same fields.

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::WATCH_MS;

use crate::traffic::changed_node::ChangedNode;
use crate::traffic::node_traffic::MAX_REPORT_AGE_MS;
use crate::traffic::verdict::finding::TrafficFinding;
use crate::traffic::verdict::routes::TestedRequests;
use crate::traffic::watch::{Awaited, MAX_OUTAGE_MS, TrafficWatch};
use crate::waiting::WaitingOn;

/// Returns the wait for a node whose traffic a fault has hidden: a gap in its counts, as after a
/// restart, unreadable logs, or a downtime. Returns `None` if one busy node was watched in full.
///
/// An agent wrote the revision to Kong between `changed_at` and `written_at`.
pub(super) fn check(
    watch: &TrafficWatch<'_>,
    changed_at: Timestamp,
    written_at: Timestamp,
) -> Option<WaitingOn> {
    // An agent that is cut off may have taken the revision back, and so ended its errors.
    let mut nodes = watch.nodes.iter();
    if !nodes.any(|node| has_served_at_first(node, written_at))
        && let Some(waiting) = check_down(watch, changed_at, written_at)
    {
        return Some(waiting);
    }
    let mut running = Vec::from_iter(&watch.nodes);
    running.retain(|node| watch.find_downtime_start(node.traffic.node).is_none());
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

/// Whether the node had requests before any agent may have taken the revision back, and none of its
/// routes failed them all.
fn has_served_at_first(node: &ChangedNode<'_>, written_at: Timestamp) -> bool {
    // The node's own `served_at` moves on when a rival has gone.
    let served_at = node.traffic.find_served_at(written_at, None);
    let at_first = served_at..served_at.plus_ms(WATCH_MS / 2);
    let places = node.traffic.count_by_place(&node.key, at_first);
    let on_node = places[&TestedRequests::Node];
    // Old spans of a route may be too long to lie within that time.
    let on_routes = places.get(&TestedRequests::Total).unwrap_or(&on_node);
    let mut counts = places.values();
    on_node.requests > 0
        && (on_node.server_errors == 0 || on_routes.successes > 0)
        && counts.all(|counts| counts.successes > 0 || counts.server_errors == 0)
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
        let down_since = watch.find_downtime_start(name)?;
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
