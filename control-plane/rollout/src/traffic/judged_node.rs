//! Tells how much traffic one node has measured since a change, and whether to wait for more.
//!
//! A *finding* is harm that the leader has seen or suspects. An agent counts *requests* by one
//! source, and learns their statuses (the *answers*) from another, so the two numbers may differ. A
//! *watch* is the time for which the leader observes traffic before it accepts a change.

use kctl_shared::routes::{ROUTE_WATCH_MS, RouteKey, RouteTraffic};
use kctl_shared::time::Timestamp;

use super::node_traffic::NodeTraffic;
use super::verdict::finding::{Finding, Harm};
use super::verdict::routes::NodeRoutes;
use super::watch::{BRIEF_WATCH_MS, ROUTE_REQUESTS, RouteWatch, WatchLength, predict_requests};

pub(super) struct JudgedNode<'a> {
    pub traffic: NodeTraffic<'a>,
    /// `None` unless the agent reports on the routes of the change.
    pub routes: Option<NodeRoutes<'a>>,
    pub changed_at: Timestamp,
    /// From this time on, all of Kong's workers have the change.
    pub served_at: Timestamp,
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

    /// Lists the routes that, at their former rate, get enough requests for a verdict within `ms`.
    pub fn list_steady_routes(
        &self,
        ms: u64,
    ) -> impl Iterator<Item = (&'a RouteKey, &'a RouteTraffic)> {
        self.routes.into_iter().flat_map(move |routes| {
            routes.watched.listed.iter().filter(move |(_, route)| {
                predict_requests(routes, &route.series, self.changed_at, ms) >= ROUTE_REQUESTS
            })
        })
    }

    /// Whether a busy node's agent may still be looking up the routes of the change.
    fn awaits_first_route_report(
        &self,
        length: WatchLength,
        watched_ms: u64,
        now: Timestamp,
    ) -> bool {
        // Older agents report no routes at all.
        let can_report_routes = self.traffic.report.routes.is_some();
        let limit_ms = match length {
            // The first wave with traffic waits for requests on single routes, which take longer to
            // come than those of a whole node.
            WatchLength::Full => ROUTE_WATCH_MS,
            // Later waves, and rollouts that only report harm, add no time for this report.
            WatchLength::Brief => BRIEF_WATCH_MS,
        };
        can_report_routes && self.traffic.is_busy(self.changed_at, now) && watched_ms < limit_ms
    }

    /// Whether the watch, which has lasted `watched_ms`, needs more requests on the changed routes.
    /// Suspected harm extends the wait if it `is_relevant`.
    pub fn awaits_routes(
        &self,
        length: WatchLength,
        watched_ms: u64,
        now: Timestamp,
        is_relevant: impl Fn(Harm) -> bool,
    ) -> bool {
        let Some(routes) = self.routes else {
            return self.awaits_first_route_report(length, watched_ms, now);
        };
        let watch = RouteWatch {
            node: routes,
            length,
            changed_at: self.changed_at,
            served_at: self.served_at,
            watched_ms,
            now,
        };
        let is_harm_suspected = || {
            self.findings
                .iter()
                .any(|finding| finding.awaits_route() && is_relevant(finding.harm))
        };
        watch.is_open(is_harm_suspected)
    }
}
