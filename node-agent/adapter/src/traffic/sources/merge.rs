//! Adds the responses from the access log and from the metrics to a traffic sample, so that none is
//! counted twice.
//!
//! The *metrics* are the counters of Kong's `prometheus` plugin, and a *scrape* is one reading of
//! them. A *batch* has the responses of one route and period. The source depends on what the log
//! does not show, its [`Lack`]:
//!
//! - `Nothing`: only the log is used.
//! - `Hosts`: the log counts routes that differ only by host as one *group*. [`Handover`] chooses
//!   the source for each group.
//! - `Paths`: usable metrics give the responses by route, and the log gives the node's totals.
//! - `Statuses`: usable metrics give both.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::Counts;
use kctl_reconcile::gateway::{ResponseBatch, TrafficSample};
use kctl_reconcile::traffic::responses::METRICS_SYNC_MS;
use kctl_reconcile::traffic::responses::handover::{Handover, add_whole_groups};
use kctl_reconcile::traffic::responses::upstream_failures::{FailureCounts, ResponseSource};

use super::{Inputs, Lack, RouteLookup, Sources};
use crate::traffic::metrics::{Coverage, Metrics, Scrape};

impl Sources {
    /// Adds the responses to both parts of `sample`: the node's totals by status (`counts`), and
    /// the responses by route (`answers`).
    pub(super) fn add_responses(
        &mut self,
        inputs: Inputs,
        lack: Lack,
        routes: &impl RouteLookup,
        sample: &mut TrafficSample,
        now: Timestamp,
    ) {
        let failures = inputs.failures.as_ref();
        let is_handover_review_due = lack == Lack::Hosts && inputs.scrape.is_some();
        let is_during_change = inputs
            .scrape
            .as_ref()
            .is_some_and(|scrape| scrape.is_during_change);

        let logged = self.prepare_lines(inputs.lines.batches, failures, now);
        let mut scraped = if lack == Lack::Nothing {
            self.metrics = Metrics::default();
            Vec::new()
        } else {
            self.metrics.record_requests(sample.counts.requests);
            self.prepare_scrape(inputs.scrape, failures, routes, now)
        };

        // After a switch to the metrics, drop the responses that the log has already given.
        let prefers_metrics = self.prefers_metrics(lack);
        if prefers_metrics {
            scraped.retain(|batch| batch.begins_at_or_after(self.log_used_at));
        } else if !logged.is_empty() {
            self.log_used_at = now;
        }

        // The node's totals come from the log whenever it has statuses.
        if prefers_metrics && lack == Lack::Statuses {
            sample.counts += self.sum_statuses(&scraped);
        } else {
            sample.counts += self.sum_statuses(&logged);
            self.add_probe_statuses(inputs.lines.probes.into(), sample);
        }

        let batches = self.merge_by_route(logged, scraped, lack, routes, now);
        if is_handover_review_due {
            // With the new scrape, choose the source of each group for the next samples.
            self.handover
                .review(&routes.list_groups(), is_during_change, now);
        }
        self.add_batches(batches, sample);
    }

    /// Adds the statuses of the agent's own requests through the proxy, which are in no batch.
    fn add_probe_statuses(&self, probes: Counts, sample: &mut TrafficSample) {
        // With a buffered log, the sample's number of requests leaves out the probes. The statuses
        // must match that number.
        if !self.is_buffered() {
            sample.counts += Counts {
                requests: 0,
                ..probes
            };
        }
    }

    /// Takes each route's responses from one source only.
    fn merge_by_route(
        &mut self,
        mut logged: Vec<ResponseBatch>,
        scraped: Vec<ResponseBatch>,
        lack: Lack,
        routes: &impl RouteLookup,
        now: Timestamp,
    ) -> Vec<ResponseBatch> {
        if lack == Lack::Hosts {
            let has_lost_metrics =
                self.handover.is_active() && self.metrics.coverage == Coverage::Nothing;
            if has_lost_metrics {
                // All groups return to the log.
                self.handover = Handover::default();
            }
            return self.handover.merge(logged, scraped, now);
        }

        self.handover = Handover::default();
        if self.prefers_metrics(lack) {
            self.drop_scraped_routes(&mut logged, routes);
            logged.extend(scraped);
        }
        logged
    }

    /// Keeps only the lines of routes that have no counter in the metrics. A line without a known
    /// route is dropped too, because the metrics may have counted it.
    fn drop_scraped_routes(&self, logged: &mut Vec<ResponseBatch>, routes: &impl RouteLookup) {
        logged.retain(|batch| {
            batch
                .route
                .is_some_and(|key| !self.metrics.routes.contains(&key))
        });
        // Also drop the lines of each group whose routes all have counters. Listing the groups is
        // costly, so skip this in the usual case that no line is left.
        if !logged.is_empty() {
            let covered = add_whole_groups(self.metrics.routes.clone(), &routes.list_groups());
            logged.retain(|batch| batch.route.is_some_and(|key| !covered.contains(&key)));
        }
    }

    /// Adds batches to the answers by route. Skips a batch that spans a reload, because either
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

    /// Estimates the period of buffered lines that have none. Then marks the 5xx responses that
    /// upstreams have caused, according to the `failures` in the error log.
    fn prepare_lines(
        &mut self,
        mut batches: Vec<ResponseBatch>,
        failures: Option<&FailureCounts>,
        now: Timestamp,
    ) -> Vec<ResponseBatch> {
        if self.is_buffered() {
            let estimate = self.reloads.estimate_period(self.buffering.max_delay_ms());
            for batch in &mut batches {
                batch.period = batch.period.or(estimate);
            }
        }
        self.failures_for_log
            .explain(&mut batches, ResponseSource::Log, failures);
        self.failures_for_log
            .expire(self.buffering.max_delay_ms(), now);
        batches
    }

    /// Turns a scrape into the responses since the previous one, and marks the 5xx responses
    /// that upstreams have caused.
    fn prepare_scrape(
        &mut self,
        scrape: Option<Scrape>,
        failures: Option<&FailureCounts>,
        routes: &impl RouteLookup,
        now: Timestamp,
    ) -> Vec<ResponseBatch> {
        let has_scraped = scrape.is_some();
        let mut batches = scrape
            .and_then(|scrape| {
                self.metrics
                    .compare(scrape, |label| routes.find_by_label(label))
            })
            .unwrap_or_default();
        self.failures_for_metrics
            .explain(&mut batches, ResponseSource::Metrics, failures);
        if has_scraped {
            self.failures_for_metrics.expire(METRICS_SYNC_MS, now);
        }
        batches
    }

    /// Sums the statuses for the node's totals. Skips batches from before the latest reload.
    pub(super) fn sum_statuses(&self, batches: &[ResponseBatch]) -> Counts {
        let since_reload = batches.iter().filter(|batch| match batch.period {
            Some(period) => self.reloads.is_after_latest(period),
            None => true,
        });
        Counts {
            // The sample has its number of requests already.
            requests: 0,
            ..since_reload.map(|batch| Counts::from(batch.counts)).sum()
        }
    }
}
