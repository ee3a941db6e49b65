//! The clauses of a traffic summary about the routes of a change, such as "41 requests on 2 of its
//! 5 routes, served as before".
//!
//! Requests on a route that [`RouteLabel::is_certain`] have surely met the change. For others that
//! may depend on a host, header or consumer that the log does not show, and the summary counts them
//! separately.

use std::collections::BTreeMap;

use kctl_protocol::plural::count;
use kctl_protocol::routes::{RouteCounts, RouteKey, RouteLabel};
use kctl_protocol::statistics::{Share, Significance};
use kctl_state::state::model::ClusterState;

use super::TrafficSummary;
use super::findings::{Exposure, select_findings};
use super::protocols::ProtocolGaps;
use crate::traffic::changed_node::ChangedNode;
use crate::traffic::verdict::routes::{DRASTIC, MIN_ROUTE_ANSWERS, NodeRoutes, TestedRequests};
use crate::traffic::watch::predict_requests;

/// A route is steady if its earlier rate predicts at least this many requests since the change.
const STEADY_REQUESTS: u64 = 6;

/// The figures of all nodes that count by route.
#[derive(Default)]
pub(super) struct RouteCoverage<'a> {
    route_count: u32,
    /// The requests that have surely met the change, including those of routes that a report omits.
    certain_total: RouteCounts,
    /// The reported routes that have had requests since the change.
    visited: BTreeMap<RouteKey, VisitedRoute<'a>>,
    /// Some agent has more routes than its report can list.
    omits_routes: bool,
    /// Some node has had requests without counting them by route.
    has_requests_without_route: bool,
    /// Some agent watches the routes after the change.
    is_watched_later: bool,
    /// The watch has found something that got worse.
    has_findings: bool,
    /// Some finding is only suspected, and needs more requests to be confirmed.
    has_suspicion: bool,
    /// The gRPC calls and stream connections whose outcome the logs do not show.
    protocol_gaps: ProtocolGaps<'a>,
    /// The routes that had steady requests before the change, with their names. If one of them has
    /// no answer since, its requests may hang: the access log shows only those that have ended.
    steady_routes: BTreeMap<RouteKey, &'a str>,
    /// Some requests may be missing from the figures: they are in a buffer, or have no metrics.
    pub may_lack_requests: bool,
    /// Some access log lacks the requests' hosts.
    lacks_hosts: bool,
    /// Some access log lacks the requests' durations.
    lacks_times: bool,
}

struct VisitedRoute<'a> {
    label: &'a RouteLabel,
    before: RouteCounts,
    since: RouteCounts,
}

impl<'a> RouteCoverage<'a> {
    /// The result is empty unless some node knows routes of the change.
    pub fn collect(state: &ClusterState, nodes: &[ChangedNode<'a>]) -> Self {
        let mut coverage = Self::default();
        for node in nodes {
            coverage.has_requests_without_route |=
                node.count_requests() > 0 && !node.counts_by_route();
            if let Some(routes) = node.routes {
                coverage.add_node(state, node, routes);
            }
        }
        if coverage.route_count == 0 {
            return Self::default();
        }
        let findings = select_findings(nodes, coverage.measure_exposure());
        coverage.has_findings = !findings.is_empty();
        coverage.has_suspicion = findings
            .iter()
            .any(|reported| reported.finding.is_suspected());
        coverage
    }

    fn add_node(&mut self, state: &ClusterState, node: &ChangedNode<'a>, routes: NodeRoutes<'a>) {
        let watched = routes.watched;
        // The change was made at `changed_at`, and reached all workers at `served_at`. Both are
        // times of the leader's clock, but the series use the node's.
        let start = routes.node_time(node.served_at);
        self.route_count = self.route_count.max(watched.route_count);
        self.certain_total += watched.total.since(start);
        self.omits_routes |= watched.omits_routes;
        self.is_watched_later |= routes.report.watches_later;
        self.protocol_gaps.add_node(routes, start);

        self.may_lack_requests |= routes.report.are_statuses_delayed;
        // A route's silence means something only if the node has answered other requests.
        if routes.all.since(start).answers() > 0 {
            let elapsed_ms = routes.measured_at.since(node.served_at);
            for (key, route) in &watched.listed {
                let expected = predict_requests(routes, &route.series, node.changed_at, elapsed_ms);
                if expected >= STEADY_REQUESTS {
                    self.steady_routes.insert(*key, &route.label.name);
                }
            }
        }

        let blind_spots = &routes.report.blind_spots;
        self.lacks_hosts |= blind_spots.hosts.is_some();
        self.lacks_times |= blind_spots.times.is_some();

        self.add_visited_routes(state, node, routes);
    }

    fn add_visited_routes(
        &mut self,
        state: &ClusterState,
        node: &ChangedNode<'a>,
        routes: NodeRoutes<'a>,
    ) {
        let start = routes.node_time(node.served_at);
        // Periods in which an earlier, reverted change was in effect are no baseline.
        let reverted = node.list_reverted_effects(state);
        for (key, route) in &routes.watched.listed {
            let since = route.series.since(start);
            if since.answers() == 0 {
                continue;
            }
            let visited = self.visited.entry(*key).or_insert(VisitedRoute {
                label: &route.label,
                before: RouteCounts::default(),
                since: RouteCounts::default(),
            });
            visited.before +=
                routes.measure_past(TestedRequests::Route(*key), node.changed_at, &reverted);
            visited.since += since;
        }
    }

    /// Sums the answers to all requests that may have met the change, if the figures are complete.
    pub fn measure_exposure(&self) -> Exposure {
        let is_incomplete =
            self.has_requests_without_route || self.may_lack_requests || self.omits_routes;
        if self.route_count == 0 || is_incomplete {
            return Exposure::Unknown;
        }
        let mut counts = self.certain_total;
        for route in self.uncertain_routes() {
            counts += route.since;
        }
        Exposure::Routes(counts)
    }

    /// Says whether the leader goes on judging the routes after the change. Adds nothing if every
    /// route has had requests and no finding awaits more, or if a node does not count by route.
    pub fn add_later_watch(&self, summary: &mut TrafficSummary) {
        let is_complete = self.visited.len() >= self.route_count as usize && !self.has_suspicion;
        if is_complete || self.has_requests_without_route {
            return;
        }
        if self.is_watched_later {
            summary
                .clauses
                .push("still watching the routes for 10 minutes".to_owned());
        } else {
            summary.add_gaps(["not watched afterwards".to_owned()]);
        }
    }

    pub fn has_certain_requests(&self) -> bool {
        self.certain_total.answers() > 0
    }

    /// Whether the routes have surely had no request. A silent steady route may have hanging ones.
    pub fn is_unvisited(&self) -> bool {
        self.route_count > 0
            && self.visited.is_empty()
            && self.steady_routes.is_empty()
            && !self.has_certain_requests()
            && !self.has_requests_without_route
            && !self.protocol_gaps.may_hide_connections()
    }

    pub fn has_only_stream_routes(&self) -> bool {
        self.route_count > 0 && self.protocol_gaps.stream_route_count == self.route_count
    }

    fn name_unit(&self) -> &'static str {
        if self.has_only_stream_routes() {
            "connection"
        } else {
            "request"
        }
    }

    /// "its route", "its 5 routes".
    pub fn name_routes(&self) -> String {
        match self.route_count {
            1 => "its route".to_owned(),
            routes => format!("its {routes} routes"),
        }
    }

    /// Describes first the requests that surely ran the change, then the requests in doubt.
    /// `is_rescue` says that the change undoes a harmful one.
    pub fn add_requests(&self, summary: &mut TrafficSummary, is_rescue: bool) {
        if self.has_certain_requests() {
            summary.notes.requests = self.certain_total.answers();
            summary.notes.routes = self.route_count;
            summary.notes.visited_routes = self.count_visited_routes();
            let requests = count(self.certain_total.answers(), self.name_unit());
            let mut clause = format!("{requests} on {}", self.name_visited_routes());
            if let Some(outcome) = self.describe_outcome(summary, is_rescue) {
                clause += &format!(", {outcome}");
            }
            summary.clauses.push(clause);
        }
        if let Some(name) = self.find_silent_route() {
            let warning = format!("route {name} had steady requests before, and no answer since");
            summary.add_warnings([warning]);
        }
        summary.add_gaps(self.describe_uncertain_requests());
        summary.add_gaps(self.protocol_gaps.describe());
        summary.has_doubtful_answers |= !self.protocol_gaps.is_empty();
    }

    fn describe_uncertain_requests(&self) -> Option<String> {
        let routes = self.uncertain_routes();
        let requests: u64 = routes.map(|route| route.since.answers()).sum();
        if requests == 0 {
            return None;
        }
        let requests = count(requests, self.name_unit());
        let cause = if self.has_only_stream_routes() {
            "the log does not tell the stream routes apart"
        } else if self.lacks_hosts {
            "that depends on hosts, headers or consumers"
        } else {
            "that depends on headers or consumers"
        };
        Some(format!(
            "cannot tell whether it applies to {requests} ({cause})"
        ))
    }

    /// The name of a route that had steady requests before the change, and no answer since.
    fn find_silent_route(&self) -> Option<&'a str> {
        self.steady_routes
            .iter()
            .find(|(key, _)| !self.visited.contains_key(key))
            .map(|(_, name)| *name)
    }

    fn certain_routes(&self) -> impl Iterator<Item = &VisitedRoute<'a>> {
        self.visited.values().filter(|route| route.label.is_certain)
    }

    fn uncertain_routes(&self) -> impl Iterator<Item = &VisitedRoute<'a>> {
        let routes = self.visited.values();
        routes.filter(|route| !route.label.is_certain)
    }

    /// A lower bound for the routes with certain requests, given that there are such requests.
    /// Skips ambiguous labels, which stand for several routes that the log cannot tell apart.
    fn count_visited_routes(&self) -> u32 {
        let distinct = self
            .certain_routes()
            .filter(|route| !route.label.is_ambiguous);
        u32::try_from(distinct.count()).unwrap_or(u32::MAX).max(1)
    }

    fn name_visited_routes(&self) -> String {
        let routes = self.name_routes();
        let is_exact =
            !self.omits_routes && self.certain_routes().all(|route| !route.label.is_ambiguous);
        match self.count_visited_routes() {
            visited if visited >= self.route_count => routes,
            visited if is_exact => format!("{visited} of {routes}"),
            visited => format!("at least {visited} of {routes}"),
        }
    }

    /// Says how the certain requests were served. Returns `None` if a finding, a silent route or
    /// `protocol_gaps` has its own clause.
    ///
    /// If the answers may be worse, it sets `has_doubtful_answers`, so that the summary does not
    /// claim "no errors". It adds the reason to `notes`, the summary's structured form.
    fn describe_outcome(&self, summary: &mut TrafficSummary, is_rescue: bool) -> Option<String> {
        if self.has_findings || self.find_silent_route().is_some() {
            return None;
        }
        let before: RouteCounts = self.certain_routes().map(|route| route.before).sum();
        if let Some(errors) = self.describe_errors(summary, before) {
            return Some(errors);
        }
        // With gRPC or streams, the logged successes may hide failures.
        let are_successes_real = self.protocol_gaps.is_empty();
        are_successes_real.then(|| self.describe_successes(summary, before, is_rescue))
    }

    /// Counts the 4xx and 5xx, if they have risen or have no past to compare with.
    fn describe_errors(&self, summary: &mut TrafficSummary, before: RouteCounts) -> Option<String> {
        let since = self.certain_total;
        let errors = u64::from(since.client_errors) + u64::from(since.server_errors);
        let failures = format!("{} with 4xx or 5xx", count(errors, "answer"));
        if before.answers() == 0 {
            if errors > 0 {
                summary.has_doubtful_answers = true;
                let gap = format!("{failures}, and no requests before to compare with");
                summary.notes.gaps.push(gap);
            }
            return Some(format!(
                "{errors} with 4xx or 5xx, none before to compare with"
            ));
        }
        let mut routes = self.certain_routes();
        if routes.any(|route| route.has_new_errors(before)) {
            let remark = format!("{failures}, some on a route that had none");
            summary.notes.remarks.push(remark);
        } else if !self.have_errors_risen(before) {
            return None;
        }
        // There are more errors, but too few for a finding.
        summary.has_doubtful_answers = true;
        Some(format!("{errors} with 4xx or 5xx, no clear rise"))
    }

    /// Compares the successes with those `before`, given that errors have not risen.
    fn describe_successes(
        &self,
        summary: &mut TrafficSummary,
        before: RouteCounts,
        is_rescue: bool,
    ) -> String {
        let since = self.certain_total;
        if self.certain_routes().any(VisitedRoute::has_improved) {
            "with more successes than before".to_owned()
        } else if since.denials == 0 && u64::from(before.denials) >= MIN_ROUTE_ANSWERS {
            // Rare denials (401 and 403) may be missing by chance, or because the release lets
            // everybody in. So only state the numbers.
            format!(
                "none denied ({} of {} before), too few to tell from chance",
                before.denials,
                before.answers()
            )
        } else if since.successes == 0 {
            // Such requests may have ended before they reached the plugin's work.
            summary.has_doubtful_answers = true;
            let gap = "no request succeeded, before or after";
            summary.notes.gaps.push(gap.to_owned());
            "without a success, as before".to_owned()
        } else if is_rescue {
            // A rescue undoes a harmful change, so "as before" would say that the harm goes on.
            format!("{} with 5xx", since.server_errors)
        } else if self.lacks_times && u64::from(since.timed) < since.answers() {
            "served as before (by status)".to_owned()
        } else {
            "served as before".to_owned()
        }
    }

    /// Whether the routes together have more 4xx or 5xx, if only by too little for a finding.
    fn have_errors_risen(&self, before: RouteCounts) -> bool {
        // Only reported routes have a `before`, so `certain_total` is not comparable with it.
        let since: RouteCounts = self.certain_routes().map(|route| route.since).sum();
        let has_risen = |errors_since: u32, errors_before: u32| {
            let base = Share::new(errors_before.into(), before.answers());
            let min_rise = 0.0;
            let share = Share::new(errors_since.into(), since.answers());
            share.exceeds(base, min_rise, Significance::Weak)
        };
        has_risen(since.client_errors, before.client_errors)
            || has_risen(since.server_errors, before.server_errors)
    }
}

impl VisitedRoute<'_> {
    /// Whether the route has 5xx, or at least a quarter (`DRASTIC`) of 4xx, and had none before.
    /// `all_before` is the sum of all certain routes before the change.
    fn has_new_errors(&self, all_before: RouteCounts) -> bool {
        // If clients already got 4xx on other routes, a single one here is probably chance.
        let is_stray = self.since.client_errors == 1 && all_before.client_errors > 0;
        let rejections = Share::new(self.since.client_errors.into(), self.since.answers());
        let has_new_5xx = self.before.server_errors == 0 && self.since.server_errors > 0;
        let has_new_4xx = self.before.client_errors == 0 && rejections.ratio() >= DRASTIC;
        has_new_5xx || (has_new_4xx && !is_stray)
    }

    /// Whether the share of successes has clearly risen, by a quarter (`DRASTIC`) of all answers.
    fn has_improved(&self) -> bool {
        let since = Share::new(self.since.successes.into(), self.since.answers());
        let before = Share::new(self.before.successes.into(), self.before.answers());
        since.exceeds(before, DRASTIC, Significance::Strong)
    }
}
