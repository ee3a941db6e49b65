//! Turns the counters of the `prometheus` plugin into responses by route.
//!
//! The difference of two scrapes of `/metrics` has the responses in between, but only those of the
//! routes for which the plugin is configured.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;

use kctl_kong::admin_api::ResponseCounters;
use kctl_protocol::routes::RouteKey;
use kctl_protocol::time::{Period, Timestamp};
use kctl_reconcile::gateway::ResponseBatch;
use kctl_reconcile::traffic::responses::{MAX_KEYS, METRICS_SYNC_MS, may_be_health_checks};

use super::sources::RouteLookup;

/// The metrics count as gone after so many scrapes in a row have failed.
const MAX_FAILURES: u32 = 3;
/// Coverage is judged on at least so many requests, in a time that is long against
/// [`METRICS_SYNC_MS`].
const MIN_REQUESTS: u64 = 50;
const MIN_WINDOW_MS: u64 = 5_000;

#[derive(Debug)]
pub(super) struct Scrape {
    /// From the request to the end of its answer.
    pub period: Period,
    /// `None` if the request failed, or found no counters.
    pub counters: Option<ResponseCounters>,
    pub is_during_change: bool,
}

/// For how many of the node's requests the metrics have a status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Coverage {
    #[default]
    Nothing,
    Some,
    Most,
}

#[derive(Debug, Default)]
pub(super) struct Metrics {
    pub coverage: Coverage,
    /// The plugin has `latency_metrics`.
    pub has_times: bool,
    /// The routes whose counters have risen, which shows that the metrics count them.
    pub routes: BTreeSet<RouteKey>,
    /// The last counters, and when their scrape began.
    previous: Option<(Timestamp, ResponseCounters)>,
    /// How many scrapes in a row have failed.
    failures: u32,
    window: Window,
}

/// Since the coverage was last judged: the time, the requests that another source has counted,
/// and the responses in the metrics.
#[derive(Debug, Default)]
struct Window {
    ms: u64,
    requests: u64,
    responses: u64,
}

impl Window {
    fn is_large_enough(&self) -> bool {
        self.ms >= MIN_WINDOW_MS && self.requests >= MIN_REQUESTS
    }

    /// The coverage after this window. It stays `current` between one and two thirds, so that it
    /// does not flap. It also stays if the requests are so few that all may be health checks.
    fn judge(&self, current: Coverage) -> Coverage {
        let covers_two_thirds = 3 * self.responses >= 2 * self.requests;
        let covers_one_third = 3 * self.responses >= self.requests;
        if covers_two_thirds {
            Coverage::Most
        } else if covers_one_third || may_be_health_checks(self.requests, self.ms) {
            current
        } else if self.responses > 0 {
            Coverage::Some
        } else {
            Coverage::Nothing
        }
    }
}

impl Metrics {
    /// Notes requests that another source has counted.
    pub fn record_requests(&mut self, requests: u64) {
        // Requests from before the first scrape have no responses in the metrics to compare with.
        if self.previous.is_some() {
            self.window.requests += requests;
        }
    }

    /// Returns the responses since the previous scrape. The first scrape has none.
    pub fn compare(&mut self, scrape: Scrape, routes: &mut impl RouteLookup) -> Vec<ResponseBatch> {
        let Some(counters) = scrape.counters else {
            self.record_failure();
            return Vec::new();
        };
        self.failures = 0;
        self.has_times = counters.has_times();

        let started_at = scrape.period.earliest;
        let Some((earlier_at, earlier)) = self.previous.take() else {
            self.restart_coverage(&counters);
            self.previous = Some((started_at, counters));
            return Vec::new();
        };
        // A scrape without status codes gave nothing to judge by, so begin as after the first one.
        if !earlier.has_statuses() {
            self.restart_coverage(&counters);
        }

        // Workers publish their counters late, so the previous scrape may have lacked its newest
        // responses.
        let period = Period {
            earliest: earlier_at.minus_ms(METRICS_SYNC_MS),
            latest: scrape.period.latest,
        };
        let mut batches = Vec::new();
        for (label, counts, gateway_errors) in counters.since(&earlier) {
            batches.push(ResponseBatch {
                route: routes.find_by_label(label),
                period: Some(period),
                counts,
                gateway_errors,
            });
        }
        self.remember_routes(&batches);
        self.judge_coverage(&batches, started_at.since(earlier_at));
        self.previous = Some((started_at, counters));
        batches
    }

    fn record_failure(&mut self) {
        self.failures += 1;
        if self.failures >= MAX_FAILURES {
            *self = Self::default();
        }
    }

    fn restart_coverage(&mut self, counters: &ResponseCounters) {
        // Counters that have just appeared are trusted until a window shows otherwise.
        self.coverage = if counters.has_statuses() {
            Coverage::Most
        } else {
            Coverage::Nothing
        };
        self.window = Window::default();
    }

    fn remember_routes(&mut self, batches: &[ResponseBatch]) {
        // Deleted routes would pile up.
        if self.routes.len() > MAX_KEYS {
            self.routes.clear();
        }
        self.routes
            .extend(batches.iter().filter_map(|batch| batch.route));
    }

    /// Adds `batches` to the window. Once that is large enough, compares its responses and
    /// requests.
    fn judge_coverage(&mut self, batches: &[ResponseBatch], elapsed_ms: u64) {
        self.window.ms += elapsed_ms;
        for batch in batches {
            self.window.responses += batch.counts.answers();
        }
        // A single response disproves `Nothing`, so this needs no full window.
        if self.window.responses > 0 && self.coverage == Coverage::Nothing {
            self.coverage = Coverage::Some;
        }
        if self.window.is_large_enough() {
            self.coverage = self.window.judge(self.coverage);
            self.window = Window::default();
        }
    }
}
