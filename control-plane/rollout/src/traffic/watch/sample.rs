//! Sums up what the changed nodes have seen of a route, or of a sum of routes. All these nodes run
//! the same code, so an answer on one of them counts for all.
//!
//! [`TestedRequests`] selects the route or the sum. A node reports its answers as a series of
//! spans, which are counts for intervals on its own clock; `node_time` converts to that clock.

use std::ops::Range;

use kctl_protocol::routes::{ROUTE_WATCH_MS, RouteCounts};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::WATCH_MS;

use super::forecast::{count_expected, predict_requests};
use crate::traffic::verdict::routes::{NodeRoutes, TestedRequests};

/// From how many nodes the traffic before the change is read. More would cost time, and not improve
/// the forecast of requests.
const MAX_BASELINE_NODES: usize = 16;
const MINUTE_MS: u64 = 60_000;
/// The watch waits for a success, or a denial, if those had this share of the answers before the
/// change.
const MIN_AWAITED_SHARE: f64 = 0.4;
/// It also waits if one came this often. A watch is too short to prove that rarer ones have ended.
const MAX_AWAITED_PAUSE_MS: u64 = 4_500;

/// A node that has the change. Times are on the leader's clock.
#[derive(Clone, Debug)]
pub struct WatchedNode<'a> {
    pub routes: NodeRoutes<'a>,
    pub changed_at: Timestamp,
    /// Since when every worker has the change.
    pub served_at: Timestamp,
    /// When earlier changes were in effect that were rolled back or undone.
    pub reverted: Vec<Range<Timestamp>>,
}

impl WatchedNode<'_> {
    /// Whether the node is busy, or gets rare but regular requests.
    pub(super) fn has_traffic(&self, now: Timestamp) -> bool {
        let routes = self.routes;
        if routes.report.busy {
            return true;
        }
        // Answers before the change count too, because light traffic may pause just then.
        let cutoff = routes.node_time(now.minus_ms(WATCH_MS));
        let has_recent_answer = routes
            .all
            .spans
            .last()
            .is_some_and(|span| span.last > cutoff);
        has_recent_answer
            && count_expected(&routes.all.spans, routes.node_time(now), ROUTE_WATCH_MS) > 0
    }

    pub(super) fn sum_since(&self, tested: TestedRequests, time: Timestamp) -> RouteCounts {
        let series = self.routes.series(tested);
        series
            .map(|series| series.since(self.routes.node_time(time)))
            .unwrap_or_default()
    }

    /// For how long the node has served the change. That begins with an answer, because a drained
    /// node gets no requests.
    fn measure_served_ms(&self) -> Option<u64> {
        let (_, spans) = self
            .routes
            .all
            .split_at(self.routes.node_time(self.served_at));
        spans.first().map(|span| self.measure_age_ms(span.first))
    }

    /// The age of `node_time`, measured up to the time for which the node has reported all answers.
    fn measure_age_ms(&self, node_time: Timestamp) -> u64 {
        self.routes
            .node_time(self.routes.complete_until())
            .since(node_time)
    }
}

/// The answers on a route, or a sum of routes, on all changed nodes together.
#[derive(Debug, Default)]
pub(super) struct Sample {
    pub before: RouteCounts,
    /// The answers since all workers have had the change. Only these can show that it is harmless.
    pub served: RouteCounts,
    /// `served`, plus the answers while only some workers had the change. These can show harm too.
    pub since_change: RouteCounts,
    /// The longest time for which any of the nodes has served the change.
    pub served_ms: u64,
    /// The time since the latest answer, or since a node began to serve the change if that is
    /// later. `u64::MAX` if no awaited node has any answer.
    pub silent_ms: u64,
    expected_per_minute: u64,
}

impl Sample {
    /// Sums the answers of the `nodes` that are waited for. The `earlier` nodes, which have passed
    /// their watch, add only to `served` and `served_ms`.
    pub fn collect(
        tested: TestedRequests,
        nodes: &[WatchedNode<'_>],
        earlier: &[WatchedNode<'_>],
    ) -> Self {
        let mut sample = Self {
            silent_ms: u64::MAX,
            ..Self::default()
        };
        let mut baseline_nodes = 0;
        for (index, node) in nodes.iter().chain(earlier).enumerate() {
            let Some(series) = node.routes.series(tested) else {
                continue;
            };
            let Some(latest) = series.spans.last() else {
                continue;
            };
            sample.served += node.sum_since(tested, node.served_at);
            let served_ms = node.measure_served_ms();
            sample.served_ms = sample.served_ms.max(served_ms.unwrap_or_default());
            let has_passed_its_watch = index >= nodes.len();
            if has_passed_its_watch {
                continue;
            }

            sample.since_change += node.sum_since(tested, node.changed_at);
            let since_answer_ms = node.measure_age_ms(latest.last);
            let silent_ms = served_ms.map_or(since_answer_ms, |ms| ms.min(since_answer_ms));
            sample.silent_ms = sample.silent_ms.min(silent_ms);
            if baseline_nodes < MAX_BASELINE_NODES {
                baseline_nodes += 1;
                sample.before += node
                    .routes
                    .measure_past(tested, node.changed_at, &node.reverted);
                sample.expected_per_minute +=
                    predict_requests(node.routes, series, node.changed_at, MINUTE_MS);
            }
        }
        sample
    }

    /// Whether requests come at least once in `pause_ms`.
    pub fn comes_every(&self, pause_ms: u64) -> bool {
        self.expect_requests_in(pause_ms) >= 1.0
    }

    /// Whether successes, or denials, were frequent enough to wait for one. `count_before` is their
    /// number in `before`.
    pub fn is_worth_awaiting(&self, count_before: u32) -> bool {
        let share = f64::from(count_before) / self.before.answers().max(1) as f64;
        share >= MIN_AWAITED_SHARE || share * self.expect_requests_in(MAX_AWAITED_PAUSE_MS) >= 1.0
    }

    fn expect_requests_in(&self, ms: u64) -> f64 {
        self.expected_per_minute as f64 * ms as f64 / MINUTE_MS as f64
    }
}
