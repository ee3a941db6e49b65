//! Turns the counters of the `prometheus` plugin into responses by route.
//!
//! A *scrape* is one request for `/metrics`. The difference of two scrapes has the responses in
//! between, but only those of the routes for which the plugin is configured.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;

use kctl_kong::admin_api::ResponseCounters;
use kctl_log_format::Period;
use kctl_shared::routes::RouteKey;
use kctl_shared::time::Timestamp;

use super::batch::Batch;
use super::handover::MAX_KEYS;

/// Each worker adds its counts to the shared ones once a second.
pub(super) const SYNC_MS: u64 = 1_000;
/// The metrics count as gone after so many scrapes in a row have failed.
const MAX_FAILURES: u32 = 3;
/// Coverage is judged on at least so many requests, in a time that is long against [`SYNC_MS`].
const MIN_REQUESTS: u64 = 50;
const MIN_WINDOW_MS: u64 = 5_000;
/// Fewer requests a second may be health checks of Kong's APIs, which the plugin does not count.
pub(super) const MIN_RATE: u64 = 5;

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
    /// The routes whose counters have risen.
    pub routes: BTreeSet<RouteKey>,
    /// The last counters, and when their scrape began.
    previous: Option<(Timestamp, ResponseCounters)>,
    /// How many scrapes in a row have failed.
    failures: u32,
    window: Window,
}

/// Since the coverage was last judged: the time, the requests that another source has counted,
/// and the answers in the metrics.
#[derive(Debug, Default)]
struct Window {
    ms: u64,
    requests: u64,
    answers: u64,
}

impl Metrics {
    /// Notes requests that another source has counted.
    pub fn record_requests(&mut self, requests: u64) {
        // Requests from before the first scrape have no answers in the metrics to compare with.
        if self.previous.is_some() {
            self.window.requests += requests;
        }
    }

    /// Returns the responses since the previous scrape. `None` if there is nothing to compare.
    pub fn compare(
        &mut self,
        scrape: Scrape,
        find_route: impl Fn(&str) -> Option<RouteKey>,
    ) -> Option<Vec<Batch>> {
        let Some(counters) = scrape.counters else {
            self.failures += 1;
            if self.failures >= MAX_FAILURES {
                *self = Self::default();
            }
            return None;
        };
        self.failures = 0;
        self.has_times = counters.has_times();

        let previous = self.previous.take();
        let had_statuses = previous
            .as_ref()
            .is_some_and(|(_, earlier)| earlier.has_statuses());
        if !had_statuses {
            // Counters that have just appeared are trusted until a window shows otherwise.
            self.coverage = if counters.has_statuses() {
                Coverage::Most
            } else {
                Coverage::Nothing
            };
            self.window = Window::default();
        }
        let batches = previous.map(|(previous_at, earlier)| {
            // The previous scrape may have lacked the responses of its last second.
            let period = Period {
                earliest: previous_at.minus_ms(SYNC_MS),
                latest: scrape.period.latest,
            };
            let batches: Vec<_> = counters
                .since(&earlier)
                .map(|(label, counts, gateway_errors)| Batch {
                    route: find_route(label),
                    period: Some(period),
                    counts,
                    gateway_errors,
                })
                .collect();
            self.remember_routes(&batches);
            self.judge_coverage(&batches, scrape.period.earliest.since(previous_at));
            batches
        });
        self.previous = Some((scrape.period.earliest, counters));
        batches
    }

    fn remember_routes(&mut self, batches: &[Batch]) {
        // Deleted routes would pile up.
        if self.routes.len() > MAX_KEYS {
            self.routes.clear();
        }
        self.routes
            .extend(batches.iter().filter_map(|batch| batch.route));
    }

    /// Adds `batches` to the window. Once that is large enough, compares its answers and requests.
    fn judge_coverage(&mut self, batches: &[Batch], elapsed_ms: u64) {
        self.window.ms += elapsed_ms;
        self.window.answers += batches
            .iter()
            .map(|batch| batch.counts.answers())
            .sum::<u64>();
        let Window {
            ms,
            requests,
            answers,
        } = self.window;
        if answers > 0 && self.coverage == Coverage::Nothing {
            self.coverage = Coverage::Some;
        }
        if ms < MIN_WINDOW_MS || requests < MIN_REQUESTS {
            return;
        }
        self.window = Window::default();
        let may_be_health_checks = requests * 1_000 < MIN_RATE * ms;
        // If the metrics have answers for between one third and two thirds of the requests, the
        // coverage does not change.
        if 3 * answers >= 2 * requests {
            self.coverage = Coverage::Most;
        } else if 3 * answers < requests && !may_be_health_checks {
            self.coverage = if answers > 0 {
                Coverage::Some
            } else {
                Coverage::Nothing
            };
        }
    }
}
