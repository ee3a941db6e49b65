//! Tells how much traffic one node has measured since a change, and whether to wait for more.
//!
//! A *finding* is harm that the leader has seen or suspects. An agent counts *requests* by one
//! source, and learns their statuses (the *answers*) from another, so the two numbers may differ. A
//! *watch* is the time for which the leader observes traffic before it accepts a change.

use kctl_protocol::mutant::Mutant;
use kctl_protocol::routes::{RouteKey, RouteTraffic};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::MemoryGrowth;
use kctl_protocol::traffic::WATCH_MS;
use kctl_state::state::model::ClusterState;

use super::node_traffic::NodeTraffic;
use super::verdict::finding::{Finding, Harm};
use super::verdict::routes::NodeRoutes;
use super::watch::{
    BRIEF_WATCH_MS, Need, RouteWatch, WatchLength, WatchTime, WatchedNode, predict_requests,
};

/// A route's silence is hardly chance if it should have had this many requests.
const STEADY_REQUESTS: u64 = 6;

pub(super) struct JudgedNode<'a> {
    pub traffic: NodeTraffic<'a>,
    /// `None` unless the agent reports on the routes of the change.
    pub routes: Option<NodeRoutes<'a>>,
    pub changed_at: Timestamp,
    /// From this time on, all of Kong's workers have the change.
    pub served_at: Timestamp,
    pub memory_growth: Option<MemoryGrowth>,
    /// Gravest first.
    pub findings: Vec<Finding>,
}

impl<'a> JudgedNode<'a> {
    /// Counts all requests of the node since the change.
    pub fn count_requests(&self) -> u64 {
        let counts = self.traffic.history.since(self.changed_at);
        counts.requests.max(counts.answers())
    }

    /// Whether the statuses of the requests since the change are known, or of a fair sample.
    pub fn has_statuses(&self) -> bool {
        let report = self.traffic.report;
        let counts = self.traffic.history.since(self.changed_at);
        let can_read_statuses = report.blind_spots.statuses.is_none();
        // A buffered access log lags behind, so any answer from it is enough.
        if report.are_statuses_delayed && can_read_statuses {
            return counts.answers() > 0;
        }
        // Otherwise at least half of the requests need a status.
        2 * counts.answers() >= counts.requests
    }

    /// Whether the agent could assign the answers to routes.
    pub fn counts_by_route(&self) -> bool {
        let Some(routes) = self.routes else {
            return false;
        };
        let why_routes_are_unknown = &routes.watched.unknown;
        self.has_statuses() && why_routes_are_unknown.is_none()
    }

    /// Lists the routes that, at their former rate, would surely get a request within `ms`.
    pub fn list_steady_routes(
        &self,
        ms: u64,
    ) -> impl Iterator<Item = (&'a RouteKey, &'a RouteTraffic)> {
        self.routes.into_iter().flat_map(move |routes| {
            routes.watched.listed.iter().filter(move |(_, route)| {
                predict_requests(routes, &route.series, self.changed_at, ms) >= STEADY_REQUESTS
            })
        })
    }

    /// Whether a watch that has started again after a gap needs more requests. The node may have
    /// lost the past that tells which requests to expect, and its clients may take time to return.
    pub fn needs_requests_after_gap(&self, time: WatchTime) -> bool {
        let traffic = self.traffic;
        let gap_end = traffic.complete_since();
        if gap_end <= self.changed_at || Mutant::RestartForgetsChange.is_planted() {
            return false;
        }
        let has_had_requests = traffic.history.since(Timestamp(0)).requests > 0;
        let has_success = traffic.history.since(gap_end.max(self.served_at)).successes > 0;
        time.watched_ms() < WATCH_MS || (has_had_requests && !has_success)
    }

    /// Whether a busy node's agent may still be looking up the routes of the change.
    fn awaits_first_route_report(&self, length: WatchLength, time: WatchTime) -> bool {
        // Older agents report no routes at all.
        let is_pending = self.routes.is_none() && self.traffic.report.routes.is_some();
        // Later waves add no time for this report.
        let has_time = length == WatchLength::Full || time.watched_ms() < BRIEF_WATCH_MS;
        is_pending && has_time && self.traffic.is_busy(self.changed_at, time.now)
    }
}

/// Returns what a change still waits for on its routes. The arguments are those of [`RouteWatch`].
pub(super) fn find_need_on_routes(
    state: &ClusterState,
    nodes: &[JudgedNode<'_>],
    earlier: &[WatchedNode<'_>],
    length: WatchLength,
    time: WatchTime,
    is_relevant: impl Fn(Harm) -> bool,
) -> Option<Need> {
    if nodes
        .iter()
        .any(|node| node.awaits_first_route_report(length, time))
    {
        return Some(Need::Requests);
    }
    let watched_nodes = nodes.iter().filter_map(|node| {
        Some(WatchedNode {
            routes: node.routes?,
            changed_at: node.changed_at,
            served_at: node.served_at,
            reverted: node.traffic.list_reverted_effects(state, node.changed_at),
        })
    });
    let watch = RouteWatch {
        nodes: &Vec::from_iter(watched_nodes),
        findings: nodes.iter().flat_map(|node| &node.findings).collect(),
        earlier,
        relevant: &Vec::from_iter(Harm::ALL.into_iter().filter(|harm| is_relevant(*harm))),
        length,
        watched_ms: time.watched_ms(),
        now: time.now,
    };
    watch.find_need()
}
