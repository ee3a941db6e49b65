//! Decides whether the leader must keep watching the traffic after a revision, which is one change
//! of plugin configurations. Each `check_` function returns a reason to wait, if it has one.
//!
//! One node writes the revision to Kong at `written_at`. The workers of each node pick it up after
//! a delay, and all of them use it from `served_at` on. Only busy nodes count here. A busy node has
//! traffic by which to judge the revision.

use kctl_protocol::codes::Code;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{WATCH_MS, WATCH_REQUESTS};
use kctl_state::state::configs::{ConfigRevision, Configs};

use crate::database;
use crate::fleet::Liveness;
use crate::propagation::wait_for_workers;
use crate::traffic::ongoing::MAX_LATENESS_MS;
use crate::traffic::verdict::finding::TrafficFinding;
use crate::traffic::watch::{Awaited, BRIEF_WATCH_MS, MAX_OUTAGE_MS, TrafficWatch};
use crate::waiting::WaitingOn;

/// A stream's backlog has arrived after this long.
const BACKLOG_MS: u64 = 2_000;
/// Errors have ended after this long without one.
const ERROR_FREE_MS: u64 = 1_000;

/// Waits until the workers of all busy nodes have the revision.
pub(super) fn check_served(watch: &TrafficWatch<'_>, written_at: Timestamp) -> Option<WaitingOn> {
    // Without the nodes' first reports, a new leader does not know whether there is traffic.
    // It waits for them for at most `WATCH_MS`, the usual length of a watch.
    let is_new_leader = watch.now.since(watch.fleet.leader_since) < WATCH_MS;
    let mut nodes = watch.state.nodes_of(watch.group);
    let lacks_first_report = is_new_leader
        && nodes.any(|(node, _)| watch.fleet.liveness(node, watch.now) == Liveness::Unknown);
    if lacks_first_report || has_backlog(watch, written_at) {
        let message = "the nodes are about to report";
        return Some(WaitingOn::new(None, Code::IN_PROGRESS, message, written_at));
    }
    // A node cannot get the revision while its database is down. Both limits apply: an old outage
    // does not hold up a new revision, and a new outage does not extend the wait for an old one.
    if let Some(outage) = find_outage(watch)
        && watch.now.since(outage.since) < MAX_OUTAGE_MS
        && watch.now.since(written_at) < MAX_OUTAGE_MS
    {
        return Some(outage);
    }
    let is_pending = watch.now < find_served_at(watch, written_at);
    is_pending.then(|| wait_for_workers(written_at, watch.measure_delay_ms(written_at)))
}

/// Whether a node has just returned. After a stall of the leader or the network, its first reports
/// are old ones.
fn has_backlog(watch: &TrafficWatch<'_>, written_at: Timestamp) -> bool {
    let group = watch.state.groups.get(watch.group);
    let writer = group.and_then(|group| group.configs.applier_node());
    watch.nodes.iter().any(|node| {
        let returned_at = node.traffic.returned_at;
        // New pods must not keep the watch open.
        (writer == Some(node.traffic.node) || node.has_complete_counts())
            && returned_at > written_at
            && watch.now.since(returned_at) < BACKLOG_MS
    })
}

/// After an undo, waits a little longer while an edited plugin still throws errors. They show that
/// an overloaded Kong needs more time for the revision than its settings say.
pub(super) fn check_errors_ended(
    watch: &TrafficWatch<'_>,
    configs: &Configs,
    revision: &ConfigRevision,
    written_at: Timestamp,
) -> Option<WaitingOn> {
    let deadline = find_served_at(watch, written_at).plus_ms(MAX_LATENESS_MS);
    if !revision.is_undo() || watch.now >= deadline {
        return None;
    }
    let plugins = configs.list_edited_plugins(revision);
    for report in watch.busy_nodes().map(|node| node.traffic.report) {
        for error in &report.errors {
            if plugins.contains(error.plugin.as_str())
                && let Some((_, latest_at)) = error.ongoing
                && report.timeline.until.since(latest_at) < ERROR_FREE_MS
            {
                return Some(wait_for_workers(written_at, deadline.since(written_at)));
            }
        }
    }
    None
}

/// Waits for enough requests to judge the revision: on the nodes as a whole, for at most
/// [`WATCH_MS`], and on each changed route.
pub(super) fn check_traffic(watch: &TrafficWatch<'_>, written_at: Timestamp) -> Option<WaitingOn> {
    let served_at = find_served_at(watch, written_at);
    let is_overdue = watch.now >= served_at.plus_ms(WATCH_MS);
    let awaited_on_nodes = if is_overdue || watch.busy_nodes().next().is_none() {
        None
    } else if has_seen_enough(watch, written_at, served_at) {
        let is_harm_suspected = watch.findings().any(TrafficFinding::awaits_node);
        // It takes more requests to prove or dismiss a suspicion.
        is_harm_suspected.then_some(Awaited::Proof)
    } else {
        Some(Awaited::Requests)
    };
    // The watch adds what it awaits on the routes, and returns the more specific reason.
    watch
        .check_traffic(served_at, awaited_on_nodes)
        .or_else(|| check_returned(watch))
}

/// An agent that was away during the watch learns of its routes only when it is back.
fn check_returned(watch: &TrafficWatch<'_>) -> Option<WaitingOn> {
    if !watch.is_enforced || !watch.may_affect_routes {
        return None;
    }
    let nodes = watch.nodes.iter();
    let mut blind = nodes.filter(|node| node.is_looking_up_routes(watch.now));
    blind.find_map(|node| {
        let time = watch.time_since(node.traffic.returned_at);
        (!time.is_over()).then(|| time.wait_for(&Awaited::Requests, None))
    })
}

/// Whether the busy nodes have had enough requests in sum, or each was watched for long enough.
fn has_seen_enough(watch: &TrafficWatch<'_>, written_at: Timestamp, served_at: Timestamp) -> bool {
    // If the nodes count requests by route, a brief watch is enough here, because the changed
    // routes have their own wait.
    let length_ms = if watch.busy_nodes().all(|node| node.counts_by_route()) {
        BRIEF_WATCH_MS
    } else {
        // Most workers had the revision well before `served_at`, so the delay counts as watched.
        let delay_ms = watch.measure_delay_ms(written_at);
        WATCH_MS.saturating_sub(delay_ms).max(BRIEF_WATCH_MS)
    };
    let watch_end = served_at.plus_ms(length_ms);
    let requests: u64 = watch
        .busy_nodes()
        .map(|node| node.traffic.history.since(served_at).requests)
        .sum();
    requests >= WATCH_REQUESTS
        || watch
            .busy_nodes()
            .all(|node| node.traffic.history.until >= watch_end)
}

/// The reason to wait, if the database of a busy node is down.
pub(super) fn find_outage(watch: &TrafficWatch<'_>) -> Option<WaitingOn> {
    let mut nodes = watch.busy_nodes();
    nodes.find_map(|node| database::check_outage(watch.fleet, node.traffic.node, watch.now))
}

/// When all workers of the busy nodes have the revision. The delay starts over after an outage of
/// the database, but at most [`MAX_OUTAGE_MS`] after the write.
fn find_served_at(watch: &TrafficWatch<'_>, written_at: Timestamp) -> Timestamp {
    // The later of the write and the last time that a node lost or regained its database.
    let readable_at = watch
        .busy_nodes()
        .filter_map(|node| watch.fleet.reports.get(node.traffic.node))
        .map(|report| report.database_changed_at)
        .fold(written_at, Timestamp::max);
    readable_at
        .min(written_at.plus_ms(MAX_OUTAGE_MS))
        .plus_ms(watch.measure_delay_ms(written_at))
}
