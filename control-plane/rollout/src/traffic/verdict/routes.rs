//! Decides whether the clients of some routes are served worse since a change.
//!
//! [`judge_routes`] looks at the routes that the change affects in two ways:
//!
//! - Together, they get the verdict of a whole node, [`super::shares`]. It finds small rises, but
//!   needs several requests a second.
//! - Each route, each [`Pool`] (routes that run the same code) and the sum of all routes is tested
//!   for a rise of bad answers by [`DRASTIC`] or more; see [`rise`]. That needs only a handful of
//!   requests, however rarely they come.
//!
//! Times in a [`RouteChange`] are on the leader's clock, and those in a [`SpanSeries`] on its
//! node's.
//!
//! A `Span` sums a run of answers from the time `first` to `last`. *Peers* are nodes that did not
//! get the change.

mod fisher;
mod past;
mod rise;
mod sequential;
mod symptom;
pub mod turn;

use std::ops::Range;

use kctl_protocol::routes::{
    Pool, RouteCounts, RouteKey, RouteReport, Span, SpanSeries, WatchedRoutes,
};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, Slice, Timeline};
use kctl_protocol::traffic::TrafficReport;

use super::change::{NodeChangeTraffic, measure_baseline};
use super::finding::{Certainty, Harm, TrafficFinding};
use super::{has_success_rate_risen, shares};
use past::Stretch;
use symptom::Symptom;

pub use rise::{DRASTIC, MIN_ROUTE_ANSWERS};
pub(crate) use sequential::list_likely_harms;

/// The verdict of a whole node is calibrated for requests that come at least this often.
const MAX_MEAN_PAUSE_MS: u64 = 250;

/// One node's figures on the routes of a change.
#[derive(Clone, Copy, Debug)]
pub struct NodeRoutes<'a> {
    pub report: &'a TrafficReport,
    /// Every answer of the node.
    pub all: &'a SpanSeries,
    /// The answers on the routes of the change.
    pub watched: &'a WatchedRoutes,
    /// The end of the report's timeline, on the leader's clock.
    pub measured_at: Timestamp,
}

/// The requests that one test is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TestedRequests {
    Route(RouteKey),
    /// Routes that run the same code; see [`Pool`].
    Pool(RouteKey),
    /// All routes of the change.
    Total,
    /// Every request of the node.
    Node,
}

impl<'a> NodeRoutes<'a> {
    /// Returns `None` if the report has no figures for the change that `key` identifies.
    pub fn of(report: &'a TrafficReport, key: &str, measured_at: Timestamp) -> Option<Self> {
        let RouteReport { all, watches, .. } = report.routes.as_ref()?;
        Some(Self {
            report,
            all,
            watched: watches.get(key)?,
            measured_at,
        })
    }

    /// Whether the agent can assign requests to routes.
    pub fn are_known(&self) -> bool {
        self.watched.unknown.is_none()
    }

    /// Converts a time of the leader's clock to the node's.
    pub fn node_time(&self, time: Timestamp) -> Timestamp {
        convert_to_node_time(self.report, self.measured_at, time)
    }

    /// Up to when the series are complete, on the leader's clock.
    pub(crate) fn complete_until(&self) -> Timestamp {
        if !self.report.are_statuses_delayed {
            return self.measured_at;
        }
        // Requests after the last span may be counted, but their statuses are not known yet.
        let last_span = self.all.spans.last();
        let last_status_at = last_span.map(|span| span.last).unwrap_or_default();
        let delay_ms = self.report.timeline.until.since(last_status_at);
        self.measured_at.minus_ms(delay_ms)
    }

    /// The node's last answer before the change at `at`, on its own clock. A node may be drained
    /// for a change, and that time says nothing about the rate of requests.
    pub fn last_answer_before(&self, at: Timestamp) -> Timestamp {
        let at = self.node_time(at);
        let (earlier, _) = self.all.split_at(at);
        earlier.last().map_or(at, |span| span.last.min(at))
    }

    /// Sums the answers that show how the `tested` requests were served when the change came.
    pub fn measure_past(
        self,
        tested: TestedRequests,
        at: Timestamp,
        reverted: &[Range<Timestamp>],
    ) -> RouteCounts {
        let whole_past = past::collect(self, tested, at, reverted);
        let mut past = whole_past.as_slice();
        // Keep only the time since the share of errors last rose or fell.
        for symptom in [Symptom::ServerErrors, Symptom::Rejections] {
            let since_turn = past::cut_at_last_turn(past, symptom);
            // One or two failed answers are too few to replace the longer past.
            if !past::is_stray(since_turn, symptom) {
                past = since_turn;
            }
        }
        Stretch::sum(past).counts
    }

    /// Returns `None` for a route or pool that the report does not list.
    pub fn series(&self, tested: TestedRequests) -> Option<&'a SpanSeries> {
        match tested {
            TestedRequests::Route(key) => Some(&self.watched.listed.get(&key)?.series),
            TestedRequests::Pool(key) => {
                let WatchedRoutes { pools, listed, .. } = self.watched;
                // The log cannot always tell the route of a failed request. So `key` may name a
                // candidate pool: a route or pool, plus the failures that may have been its own.
                // A node without such failures reports only that route or pool itself.
                let key_without_failures = Pool::flip_candidate_key(key);
                let traffic = pools
                    .get(&key)
                    .or_else(|| pools.get(&key_without_failures))
                    .or_else(|| listed.get(&key_without_failures))?;
                Some(&traffic.series)
            }
            TestedRequests::Total => Some(&self.watched.total),
            TestedRequests::Node => Some(self.all),
        }
    }

    fn spans(&self, tested: TestedRequests) -> &'a [Span] {
        self.series(tested).map_or(&[], |series| &series.spans)
    }

    /// The node's timeline with only the answers of the change's routes, and none from `reverted`
    /// periods.
    fn build_timeline(self, reverted: &[Range<Timestamp>]) -> Timeline {
        let Timeline { until, slices } = &self.report.timeline;
        let mut slices = slices.clone();
        let mut spans = self.watched.total.spans.iter().rev().peekable();
        let mut slice_start = *until;
        // Going back in time, each slice takes the spans whose middle lies in it.
        for slice in slices.iter_mut().rev() {
            // Keep the slice's durations, and count its answers anew.
            let Counts { ms, outage_ms, .. } = slice.counts;
            slice_start = slice_start.minus_ms(ms);
            let mut counts = Counts {
                ms,
                outage_ms,
                ..Counts::default()
            };
            while let Some(span) = spans.next_if(|span| span.middle() > slice_start) {
                if !past::was_reverted(self, span, reverted) {
                    counts += span.counts.into();
                }
            }
            *slice = Slice { counts, ..*slice };
        }
        Timeline {
            until: *until,
            slices,
        }
    }
}

/// Converts a `time` of the leader's clock, by which `report` was `measured_at`, to the node's.
pub fn convert_to_node_time(
    report: &TrafficReport,
    measured_at: Timestamp,
    time: Timestamp,
) -> Timestamp {
    let until = report.timeline.until;
    if time >= measured_at {
        until.plus_ms(time.since(measured_at))
    } else {
        until.minus_ms(measured_at.since(time))
    }
}

/// A change on one node, and the traffic of its routes to judge it by.
#[derive(Clone, Copy, Debug)]
pub struct RouteChange<'a> {
    pub node: NodeRoutes<'a>,
    /// When the change happened. The answers before it are the baseline.
    pub at: Timestamp,
    /// The start of the answers that are compared with the baseline. It equals `at`, or is later if
    /// the node served the change only later, or if only recent answers are judged.
    pub from: Timestamp,
    pub peers: &'a [NodeRoutes<'a>],
    /// When earlier changes were in effect on `node` that were rolled back or undone.
    pub reverted: &'a [Range<Timestamp>],
}

/// Finds everything that is or may be worse on the routes since the change.
pub fn judge_routes(change: RouteChange<'_>) -> Vec<TrafficFinding> {
    let listed = &change.node.watched.listed;
    let comparisons = count_comparisons(change);

    let mut findings = Vec::new();
    let mut explained_denials = 0;
    for (key, route) in listed {
        for finding in rise::find_rises(change, TestedRequests::Route(*key), comparisons) {
            // The route no longer answers 401 or 403, but that has an explanation, such as a fix.
            if finding.harm == Harm::Admissions && finding.certainty == Certainty::Explained {
                explained_denials += count_former_denials(change, TestedRequests::Route(*key));
            }
            findings.push(locate(finding, &format!("route {}", route.label.name)));
        }
    }

    findings.extend(judge_pools(change, explained_denials));
    findings.extend(judge_total(change, comparisons));
    findings.extend(rise::find_rises(change, TestedRequests::Node, comparisons));
    findings
}

/// Counts the answers with 401 or 403 before the change.
fn count_former_denials(change: RouteChange<'_>, tested: TestedRequests) -> u64 {
    let past = change.node.measure_past(tested, change.at, change.reverted);
    past.denials.into()
}

/// Judges each pool. [`Harm::Admissions`] means that it lets requests pass that used to get 401 or
/// 403. That is expected if a fix has opened some of its routes. `explained_denials` counts the
/// former 401s and 403s of such routes. They excuse the pool if they are over half of its own.
fn judge_pools(change: RouteChange<'_>, explained_denials: u64) -> Vec<TrafficFinding> {
    let pools = &change.node.watched.pools;
    let mut findings = Vec::new();
    for (key, pool) in pools {
        for mut finding in rise::find_rises(change, TestedRequests::Pool(*key), pools.len() as u64)
        {
            if finding.harm == Harm::Admissions
                && 2 * explained_denials > count_former_denials(change, TestedRequests::Pool(*key))
            {
                finding.certainty = Certainty::Explained;
            }
            findings.push(locate(finding, &pool.label.name));
        }
    }
    findings
}

/// Judges all routes of the change together.
fn judge_total(change: RouteChange<'_>, comparisons: u64) -> Vec<TrafficFinding> {
    let listed = &change.node.watched.listed;
    let mut findings = judge_as_node(change);
    let place = match listed.first_key_value() {
        // The sum of a single route needs no second test for a drastic rise.
        Some((_, route)) if listed.len() == 1 => format!("route {}", route.label.name),
        _ => {
            findings.extend(rise::find_rises(change, TestedRequests::Total, comparisons));
            "its routes".to_owned()
        }
    };
    findings
        .into_iter()
        .map(|finding| locate(finding, &place))
        .collect()
}

/// Counts the routes that are tested. Each could rise by chance, so more routes need stronger
/// evidence. If the agent has too many routes to list them all, the omitted ones count too.
fn count_comparisons(change: RouteChange<'_>) -> u64 {
    let watched = change.node.watched;
    if watched.omits_routes {
        return u64::from(watched.route_count).max(watched.listed.len() as u64);
    }
    let from = change.node.node_time(change.from);
    let routes = watched.listed.values();
    let visited = routes.filter(|route| route.series.since(from).answers() > 0);
    visited.count().max(1) as u64
}

/// Puts the place, such as `route pay`, before the finding's text for the user.
fn locate(finding: TrafficFinding, place: &str) -> TrafficFinding {
    TrafficFinding {
        figures: format!("on {place}, {}", finding.figures),
        ..finding
    }
}

/// Judges the statuses of all routes together as if they were a node of their own.
fn judge_as_node(change: RouteChange<'_>) -> Vec<TrafficFinding> {
    let RouteChange { node, at, from, .. } = change;
    let answers = node.watched.total.since(node.node_time(from));
    if answers.client_errors == 0 && answers.server_errors == 0 {
        return Vec::new();
    }
    let timeline = node.build_timeline(change.reverted);
    let history = timeline
        .ending_at(node.measured_at)
        .up_to(node.complete_until());
    let baseline = measure_baseline(history, at);
    let has_too_few_requests = baseline.requests <= baseline.ms / MAX_MEAN_PAUSE_MS;
    if has_too_few_requests {
        return Vec::new();
    }
    // After a fix, requests that used to fail early meet other errors, which it has not caused.
    if has_success_rate_risen(history, at) {
        return Vec::new();
    }

    // `change.reverted` has only the periods of the changed node.
    let no_reverted_periods = &[];
    let timelines: Vec<_> = change
        .peers
        .iter()
        .map(|peer| peer.build_timeline(no_reverted_periods))
        .collect();
    let peers: Vec<_> = timelines
        .iter()
        .zip(change.peers)
        .map(|(timeline, peer)| {
            timeline
                .ending_at(peer.measured_at)
                .up_to(peer.complete_until())
        })
        .collect();
    let as_node = NodeChangeTraffic {
        node: history,
        at,
        from,
        peers: &peers,
    };
    let mut findings = Vec::from_iter(shares::find_server_errors(as_node));
    // Ignore 4xx that come on top of the usual requests, as those of a bot do. On a few routes, one
    // such client can outweigh all others, and the peers do not show it if it uses only this node.
    if let Some(rejections) = shares::find_rejections(as_node)
        && !shares::is_wave_of_bots(as_node)
    {
        findings.push(rejections);
    }
    for finding in &mut findings {
        finding.tested = TestedRequests::Total;
    }
    findings
}
