//! Adds the responses from the logs and from the metrics of Kong's `prometheus` plugin to a traffic
//! sample, so that none is counted twice. The source depends on what is [`Missing`] in the access
//! log:
//!
//! - `Nothing`: only the log is used.
//! - `Hosts`: the log counts routes that differ only by host together. [`Handover`] chooses the
//!   source for each such group.
//! - `Paths`: usable metrics give the responses by route, and the log gives the node's totals.
//! - `Statuses`: usable metrics give both.
//!
//! A batch sums responses with the same route and period of time. A scrape is one reading of the
//! metrics. They are usable if they have a status for enough of the node's requests ([`Coverage`]).
//!
//! The error log names an upstream's failure at once, but its 5xx may show in a source much later.
//! So each source remembers such failures in a field `failures_for_*`. There, `explain` marks the
//! matching 5xx as the upstream's, and `expire` forgets failures whose responses are overdue.
//!
//! The connections of the stream proxy count like requests, and are only in its own log.

use kctl_kong::logs::access_log::Buffering;
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::Counts;
use kctl_reconcile::gateway::{ResponseBatch, TrafficSample};
use kctl_reconcile::traffic::responses::METRICS_SYNC_MS;
use kctl_reconcile::traffic::responses::handover::{Handover, add_whole_groups};
use kctl_reconcile::traffic::responses::reloads::Reloads;
use kctl_reconcile::traffic::responses::upstream_failures::{FailureCounts, ResponseSource};

use super::{Inputs, Missing, RouteLookup, Sources};
use crate::traffic::metrics::{Coverage, Metrics, Scrape};
use crate::traffic::responses::Lines;
use crate::traffic::stream_proxy::Connections;

impl Sources {
    /// Adds the responses to both parts of `sample`: the node's totals by status (`counts`), and
    /// the responses by route (`responses`).
    pub(super) fn add_responses(
        &mut self,
        inputs: Inputs,
        missing: Missing,
        routes: &mut impl RouteLookup,
        sample: &mut TrafficSample,
        now: Timestamp,
    ) {
        let failures = inputs.failures.as_ref();
        let has_scraped = inputs.scrape.is_some();
        let is_during_change = matches!(&inputs.scrape, Some(scrape) if scrape.is_during_change);

        let mut logged = inputs.lines.batches;
        estimate_periods(&mut logged, self.log.buffering, &self.reloads);
        let log_failures = &mut self.failures_for_log;
        log_failures.explain(&mut logged, ResponseSource::Log, failures);
        log_failures.expire(self.log.buffering.max_delay_ms(), now);

        let mut scraped = if missing == Missing::Nothing {
            self.metrics = Metrics::default();
            Vec::new()
        } else {
            // The metrics' coverage is measured against this number.
            self.metrics.record_requests(sample.counts.requests);
            self.prepare_scrape(inputs.scrape, failures, routes, now)
        };

        // After a switch to the metrics, drop the responses that the log has already given.
        let prefers_metrics = self.prefers_metrics(missing);
        if prefers_metrics {
            scraped.retain(|batch| batch.begins_at_or_after(self.log_used_at));
        } else if !logged.is_empty() {
            self.log_used_at = now;
        }

        // The node's totals come from the metrics only if the log lacks statuses.
        if prefers_metrics && missing == Missing::Statuses {
            sample.counts += self.sum_statuses(&scraped);
        } else {
            sample.counts += self.sum_statuses(&logged);
            // The agent's own probes are in no batch. The sample's number of requests includes them
            // only if the log is not buffered, so only then add their statuses.
            if !self.log.is_buffered() {
                sample.counts += without_requests(inputs.lines.probes.into());
            }
        }

        let batches = self.merge_by_route(logged, scraped, missing, routes, now);
        if missing == Missing::Hosts && has_scraped {
            // Choose the source of each group for the next samples. No group moves to the metrics
            // while a plugin is being changed: its routes would lack figures from before.
            self.handover
                .review(&routes.list_groups(), is_during_change, now);
        }
        self.add_batches(batches, sample);
    }

    /// Takes each route's responses from one source only.
    fn merge_by_route(
        &mut self,
        mut logged: Vec<ResponseBatch>,
        scraped: Vec<ResponseBatch>,
        missing: Missing,
        routes: &impl RouteLookup,
        now: Timestamp,
    ) -> Vec<ResponseBatch> {
        if missing == Missing::Hosts {
            let has_lost_metrics =
                self.handover.is_active() && self.metrics.coverage == Coverage::Nothing;
            if has_lost_metrics {
                // All groups return to the log.
                self.handover = Handover::default();
            }
            return self.handover.merge(logged, scraped, now);
        }

        self.handover = Handover::default();
        if self.prefers_metrics(missing) {
            self.drop_scraped_routes(&mut logged, routes);
            logged.extend(scraped);
        }
        logged
    }

    /// Keeps only the lines of routes that have no counter in the metrics. A line without a known
    /// route is dropped too, because the metrics may have counted it.
    fn drop_scraped_routes(&self, logged: &mut Vec<ResponseBatch>, routes: &impl RouteLookup) {
        let scraped = &self.metrics.routes;
        logged.retain(|batch| batch.route.is_some_and(|key| !scraped.contains(&key)));
        // The log counts routes that it cannot tell apart under the key of a group. Drop that key
        // too if all its routes have counters. Listing groups is costly, so do it only if needed.
        if !logged.is_empty() {
            let covered = add_whole_groups(scraped.clone(), &routes.list_groups());
            logged.retain(|batch| batch.route.is_some_and(|key| !covered.contains(&key)));
        }
    }

    /// Adds batches to the responses by route. Skips a batch that spans a reload, because either
    /// release may have sent them.
    pub fn add_batches(&self, mut batches: Vec<ResponseBatch>, sample: &mut TrafficSample) {
        batches.retain(|batch| batch.counts.answers() > 0 && !self.may_span_reload(batch));
        if sample.responses.is_empty() {
            // There can be thousands of batches, so reuse their allocation.
            sample.responses = batches;
        } else {
            sample.responses.extend(batches);
        }
    }

    fn may_span_reload(&self, batch: &ResponseBatch) -> bool {
        batch
            .period
            .is_some_and(|period| self.reloads.may_fall_into(period))
    }

    /// Takes the stream proxy's new log lines out of `inputs`, gives a period to those without a
    /// time, and marks the 5xx that upstreams have caused.
    pub(super) fn take_connections(&mut self, inputs: &mut Inputs, now: Timestamp) -> Lines {
        let Connections {
            mut lines,
            buffering,
        } = std::mem::take(&mut inputs.connections);
        let batches = &mut lines.batches;
        estimate_periods(batches, buffering, &self.reloads);
        // The error log names no route for a connection, so these failures fit any stream route.
        let failures = &mut self.failures_for_connections;
        failures.explain(batches, ResponseSource::Log, inputs.failures.as_ref());
        failures.expire(buffering.max_delay_ms(), now);
        lines
    }

    pub(super) fn add_connections(&self, lines: Lines, sample: &mut TrafficSample) {
        // Any line in the stream log shows that the agent can count requests.
        sample.is_counted |= lines.responses > 0;
        sample.counts.requests += lines.responses;
        sample.counts += self.sum_statuses(&lines.batches);
        self.add_batches(lines.batches, sample);
    }

    /// Turns a scrape into the responses since the previous one, and marks the 5xx responses
    /// that upstreams have caused.
    fn prepare_scrape(
        &mut self,
        scrape: Option<Scrape>,
        failures: Option<&FailureCounts>,
        routes: &mut impl RouteLookup,
        now: Timestamp,
    ) -> Vec<ResponseBatch> {
        let has_scraped = scrape.is_some();
        let mut batches = match scrape {
            Some(scrape) => self.metrics.compare(scrape, routes),
            None => Vec::new(),
        };
        self.failures_for_metrics
            .explain(&mut batches, ResponseSource::Metrics, failures);
        if has_scraped {
            self.failures_for_metrics.expire(METRICS_SYNC_MS, now);
        }
        batches
    }

    /// Sums the statuses for the node's totals. Skips batches from before the latest reload.
    fn sum_statuses(&self, batches: &[ResponseBatch]) -> Counts {
        let since_reload = batches.iter().filter(|batch| match batch.period {
            Some(period) => self.reloads.is_after_latest(period),
            None => true,
        });
        without_requests(since_reload.map(|batch| Counts::from(batch.counts)).sum())
    }
}

/// Gives a period to the buffered lines that have no time of their own.
fn estimate_periods(batches: &mut [ResponseBatch], buffering: Buffering, reloads: &Reloads) {
    if buffering != Buffering::None {
        let estimate = reloads.estimate_period(buffering.max_delay_ms());
        for batch in batches {
            batch.period = batch.period.or(estimate);
        }
    }
}

/// Keeps only the statuses, because the sample has counted its requests already.
fn without_requests(mut counts: Counts) -> Counts {
    counts.requests = 0;
    counts
}
