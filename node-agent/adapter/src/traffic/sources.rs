//! Combines the access log, nginx's request counter and the metrics into one sample, and says what
//! none of them shows.
//!
//! | The access log | Requests from | Statuses from | Routes from |
//! |---|---|---|---|
//! | Has everything | log | log | log |
//! | Is buffered | counter | log | log |
//! | Lacks the hosts that routes match | log | log | both; see [`Handover`] |
//! | Lacks paths | log | log | metrics |
//! | Is conditional, silent or very late | counter | metrics if they cover most, or log | both |
//! | Cannot be read | counter | metrics | metrics |
//!
//! A *sample* has the traffic since the previous one, and a *batch* the responses of one route and
//! period. The *metrics* are the counters of Kong's `prometheus` plugin, and a *scrape* is one
//! reading of them. A *silent* log lacks most of the requests that nginx counts. A *probe* is a
//! request that the agent itself sends through the proxy.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use kctl_agent_core::gateway::{Answers, TrafficSample};
use kctl_kong::logs::access_log::{Buffering, ChosenLog, NoLog};
use kctl_shared::routes::RouteKey;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::Counts;
use kctl_shared::traffic::BlindSpots;

use super::batch::Batch;
use super::gauges::{Demand, Scraping};
use super::handover::{Groups, Handover, add_whole_groups};
use super::metrics::{Coverage, Metrics, SYNC_MS, Scrape};
use super::reloads::Reloads;
use super::request_counter::RequestCounter;
use super::responses::Lines;
use super::silence::{Silence, Tally, Witness};
use super::upstreams::{FailureCounts, Source, UpstreamFailures};

/// What is known about Kong's routes.
pub(super) trait RouteLookup {
    fn find_by_label(&self, label: &str) -> Option<RouteKey>;
    fn matches_by_host(&self) -> bool;
    fn list_groups(&self) -> Groups;
}

/// What each source has given since the previous sample.
#[derive(Debug, Default)]
pub(super) struct Inputs {
    pub lines: Lines,
    /// `None` without a complete error log.
    pub failures: Option<FailureCounts>,
    /// The rise of nginx's counter; `None` if no API shows it.
    pub counted: Option<u64>,
    pub scrape: Option<Scrape>,
}

/// What the access log does not show, so that the metrics are needed for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    Nothing,
    Hosts,
    Paths,
    Statuses,
}

#[derive(Debug)]
pub(super) struct Sources {
    log: Result<ChosenLog, NoLog>,
    /// How `log` is buffered, or how old workers buffer it if that delays lines longer.
    buffering: Buffering,
    reloads: Reloads,
    silence: Silence,
    counter: RequestCounter,
    metrics: Metrics,
    handover: Handover,
    /// Failures of upstreams that wait for their 5xx. Each source has a copy, because both may
    /// show the same response.
    failures_for_log: UpstreamFailures,
    failures_for_metrics: UpstreamFailures,
    /// When the log last gave all answers. Metrics from before would repeat them.
    log_used_at: Timestamp,
}

impl Default for Sources {
    fn default() -> Self {
        Self {
            log: Err(NoLog::NoProxy),
            buffering: Buffering::None,
            reloads: Reloads::default(),
            silence: Silence::default(),
            counter: RequestCounter::default(),
            metrics: Metrics::default(),
            handover: Handover::default(),
            failures_for_log: UpstreamFailures::default(),
            failures_for_metrics: UpstreamFailures::default(),
            log_used_at: Timestamp::default(),
        }
    }
}

impl Sources {
    /// Takes the log of new workers. What is known about the same log stays.
    pub fn set_log(&mut self, log: Result<ChosenLog, NoLog>) {
        let buffering = log.as_ref().map(|log| log.buffering).unwrap_or_default();
        match (&self.log, &log) {
            (Ok(former), Ok(log)) if former.name == log.name => {
                // Old workers still write to this log with their former buffering.
                self.buffering = self.buffering.max(buffering);
                if former.format_name != log.format_name {
                    self.silence = Silence::default();
                }
            }
            _ => {
                self.buffering = buffering;
                self.silence = Silence::default();
            }
        }
        self.log = log;
    }

    /// Takes what happened before the first sample.
    pub fn begin(&mut self, workers_started_at: Timestamp, last_line_at: Option<Timestamp>) {
        self.reloads.begin(workers_started_at);
        self.silence.has_had_lines = last_line_at.is_some_and(|at| at >= workers_started_at);
        self.counter.last_line_at = last_line_at.unwrap_or_default();
    }

    /// Whether lines may be older than the previous sample.
    pub fn is_buffered(&self) -> bool {
        self.buffering != Buffering::None
    }

    /// Adds the requests and responses to a sample that has its workers and readings. Returns what
    /// to ask Kong's APIs for until the next sample.
    pub fn combine(
        &mut self,
        inputs: Inputs,
        routes: &impl RouteLookup,
        witness: &impl Witness,
        sample: &mut TrafficSample,
        now: Timestamp,
    ) -> Demand {
        self.reloads.follow(sample, now);
        self.follow_log(&inputs, sample, witness, now);

        let lack = self.find_lack(routes);
        sample.counts.requests = self.count_requests(&inputs, lack, now);
        sample.is_counted =
            inputs.counted.is_some() || inputs.lines.is_complete || self.has_lines();
        self.add_responses(inputs, lack, routes, sample, now);
        sample.blind_spots = self.list_blind_spots(lack, routes);
        sample.are_statuses_delayed =
            self.is_buffered() || self.prefers_metrics(lack) || self.handover.is_active();

        self.choose_demand(lack, now)
    }

    /// Updates what is known about the access log: its buffering, and whether it is silent.
    fn follow_log(
        &mut self,
        inputs: &Inputs,
        sample: &TrafficSample,
        witness: &impl Witness,
        now: Timestamp,
    ) {
        let Ok(log) = &self.log else {
            return;
        };
        if self.reloads.are_old_buffers_read() {
            self.buffering = log.buffering;
        }
        let tally = Tally {
            counted: inputs.counted.unwrap_or_default(),
            logged: inputs.lines.responses,
            // Lines of TCP and UDP sessions are unreadable too, but are no HTTP requests.
            unreadable: inputs.lines.unreadable - inputs.lines.session_count,
            in_flight: sample.least_in_flight,
        };
        self.silence.has_had_lines |= tally.logged > 0;
        // Look for silence only if the log's settings do not explain missing lines already.
        if log.describe_status_gap().is_none() {
            self.silence.record(tally, log, witness, now);
        }
    }

    fn choose_demand(&self, lack: Lack, now: Timestamp) -> Demand {
        Demand {
            log_shows_traffic: lack != Lack::Statuses
                && !self.is_buffered()
                && self.silence.is_trusted(),
            scraping: match lack {
                Lack::Nothing => Scraping::Never,
                Lack::Hosts if self.handover.needs_scrape(now) => Scraping::Often,
                Lack::Hosts if !self.handover.is_active() => Scraping::Seldom,
                Lack::Hosts | Lack::Paths | Lack::Statuses => Scraping::OftenInChange,
            },
        }
    }

    /// Why the access log lacks the statuses of some requests; `None` if it has them all.
    fn describe_status_gap(&self) -> Option<String> {
        match &self.log {
            Ok(log) => log
                .describe_status_gap()
                .or_else(|| Some(self.silence.cause()?.describe(log))),
            Err(problem) => Some(problem.to_string()),
        }
    }

    fn find_lack(&self, routes: &impl RouteLookup) -> Lack {
        match (&self.log, self.describe_status_gap()) {
            (Err(_), _) | (_, Some(_)) => Lack::Statuses,
            (Ok(log), None) if !log.fields.path => Lack::Paths,
            (Ok(log), None) if !log.fields.host && routes.matches_by_host() => Lack::Hosts,
            (Ok(_), None) => Lack::Nothing,
        }
    }

    /// Whether the log gives any statuses.
    fn has_lines(&self) -> bool {
        self.log.as_ref().is_ok_and(|log| match log.format_problem {
            None => self.silence.cause().is_none(),
            Some(_) => log.format.has_status && self.silence.has_had_lines,
        })
    }

    /// Whether the metrics are the source of every route that they count.
    fn prefers_metrics(&self, lack: Lack) -> bool {
        match (lack, self.metrics.coverage) {
            (Lack::Nothing | Lack::Hosts, _) | (_, Coverage::Nothing) => false,
            (Lack::Statuses, Coverage::Some) => !self.has_lines(),
            (Lack::Paths, _) | (Lack::Statuses, Coverage::Most) => true,
        }
    }

    fn count_requests(&mut self, inputs: &Inputs, lack: Lack, now: Timestamp) -> u64 {
        let lines = inputs.lines.responses + inputs.lines.unreadable;
        // The caller subtracts the probes that it has just sent. The lines of a buffered log come
        // too late for that, so their probes are subtracted here.
        let clients = lines.saturating_sub(inputs.lines.probes.answers());
        match inputs.counted {
            Some(counted) if lack == Lack::Statuses => counted,
            Some(counted) if self.is_buffered() => {
                self.counter
                    .count(counted, clients, self.buffering.max_delay_ms(), now)
            }
            None if self.is_buffered() => clients,
            _ => lines,
        }
    }

    /// Adds the responses to `sample` twice: as the node's totals by status, and by route.
    fn add_responses(
        &mut self,
        inputs: Inputs,
        lack: Lack,
        routes: &impl RouteLookup,
        sample: &mut TrafficSample,
        now: Timestamp,
    ) {
        let failures = inputs.failures.as_ref();
        let has_scrape = inputs.scrape.is_some();
        let is_during_change = inputs
            .scrape
            .as_ref()
            .is_some_and(|scrape| scrape.is_during_change);

        let logged = self.prepare_lines(inputs.lines.batches, failures, now);
        let mut scraped = Vec::new();
        if lack == Lack::Nothing {
            self.metrics = Metrics::default();
        } else {
            self.metrics.record_requests(sample.counts.requests);
            scraped = self.prepare_scrape(inputs.scrape, failures, routes, now);
        }

        // After a switch to the metrics, drop the responses that the log has already given.
        let prefers_metrics = self.prefers_metrics(lack);
        if prefers_metrics {
            scraped.retain(|batch| batch.begins_at_or_after(self.log_used_at));
        } else if !logged.is_empty() {
            self.log_used_at = now;
        }

        if prefers_metrics && lack == Lack::Statuses {
            sample.counts += self.sum_statuses(&scraped);
        } else {
            sample.counts += self.sum_statuses(&logged);
            // Probes are in no batch. Add their statuses only where `count_requests` has kept their
            // requests.
            if !self.is_buffered() {
                sample.counts += Counts {
                    requests: 0,
                    ..inputs.lines.probes.into()
                };
            }
        }

        let batches = self.merge_by_route(logged, scraped, lack, routes, now);
        if lack == Lack::Hosts && has_scrape {
            self.handover
                .review(&routes.list_groups(), is_during_change, now);
        }
        self.add_answers(batches, sample);
    }

    /// Takes each route's responses from one source only.
    fn merge_by_route(
        &mut self,
        mut logged: Vec<Batch>,
        scraped: Vec<Batch>,
        lack: Lack,
        routes: &impl RouteLookup,
        now: Timestamp,
    ) -> Vec<Batch> {
        let has_lost_metrics =
            self.handover.is_active() && self.metrics.coverage == Coverage::Nothing;
        if lack != Lack::Hosts || has_lost_metrics {
            self.handover = Handover::default();
        }

        if lack == Lack::Hosts {
            return self.handover.merge(logged, scraped, now);
        }
        if self.prefers_metrics(lack) {
            self.drop_scraped_routes(&mut logged, routes);
            logged.extend(scraped);
        }
        logged
    }

    /// Keeps only the lines of routes that have no counter in the metrics.
    fn drop_scraped_routes(&self, logged: &mut Vec<Batch>, routes: &impl RouteLookup) {
        logged.retain(|batch| {
            batch
                .route
                .is_some_and(|key| !self.metrics.routes.contains(&key))
        });
        // Listing the groups is costly, and usually no line is left.
        if !logged.is_empty() {
            let scraped = add_whole_groups(self.metrics.routes.clone(), &routes.list_groups());
            logged.retain(|batch| batch.route.is_some_and(|key| !scraped.contains(&key)));
        }
    }

    /// Adds batches to the answers by route. Skips a batch that spans a reload, because either
    /// release may have sent them.
    pub fn add_answers(&self, mut batches: Vec<Batch>, sample: &mut TrafficSample) {
        batches.retain(|batch| {
            batch.counts.answers() > 0
                && batch
                    .period
                    .is_none_or(|period| !self.reloads.may_fall_into(period))
        });
        // Collecting reuses the memory of the batches, which can be thousands.
        let mut answers: Vec<_> = batches.into_iter().map(Answers::from).collect();
        answers.splice(..0, sample.answers.drain(..));
        sample.answers = answers;
    }

    /// Gives buffered lines without a time an estimated one, and blames upstreams for their 5xx.
    fn prepare_lines(
        &mut self,
        mut batches: Vec<Batch>,
        failures: Option<&FailureCounts>,
        now: Timestamp,
    ) -> Vec<Batch> {
        if self.is_buffered() {
            let estimate = self.reloads.estimate_period(self.buffering);
            for batch in &mut batches {
                batch.period = batch.period.or(estimate);
            }
        }
        self.failures_for_log
            .explain(&mut batches, Source::Log, failures);
        self.failures_for_log
            .expire(self.buffering.max_delay_ms(), now);
        batches
    }

    /// Turns a scrape into the responses since the previous one, and blames upstreams for theirs.
    fn prepare_scrape(
        &mut self,
        scrape: Option<Scrape>,
        failures: Option<&FailureCounts>,
        routes: &impl RouteLookup,
        now: Timestamp,
    ) -> Vec<Batch> {
        let has_scraped = scrape.is_some();
        let mut batches = scrape
            .and_then(|scrape| {
                self.metrics
                    .compare(scrape, |label| routes.find_by_label(label))
            })
            .unwrap_or_default();
        self.failures_for_metrics
            .explain(&mut batches, Source::Metrics, failures);
        if has_scraped {
            self.failures_for_metrics.expire(SYNC_MS, now);
        }
        batches
    }

    /// The statuses for the node's timeline, which has no place for those from before a reload.
    fn sum_statuses(&self, batches: &[Batch]) -> Counts {
        let present = batches.iter().filter(|batch| {
            batch
                .period
                .is_none_or(|period| self.reloads.is_after_latest(period))
        });
        Counts {
            // `count_requests` has counted them already.
            requests: 0,
            ..present.map(|batch| Counts::from(batch.counts)).sum()
        }
    }

    /// What no source shows about requests, each with its reason for the user.
    fn list_blind_spots(&self, lack: Lack, routes: &impl RouteLookup) -> BlindSpots {
        let gap = self.describe_status_gap();
        let mut spots = BlindSpots::default();
        let lacks_metric_times = || Some("the prometheus plugin has no latency_metrics".to_owned());
        if self.prefers_metrics(lack) {
            if self.metrics.coverage != Coverage::Most {
                spots.statuses = gap;
            }
            if !self.metrics.has_times {
                spots.times = lacks_metric_times();
            }
            return spots;
        }

        spots.statuses.clone_from(&gap);
        let log = match &self.log {
            Ok(log) if self.has_lines() => log,
            _ => {
                return BlindSpots {
                    paths: gap.clone(),
                    times: gap,
                    ..spots
                };
            }
        };
        let fields = log.fields;
        let lacks = |variable| match &log.format_problem {
            Some(problem) => Some(problem.to_string()),
            None => Some(format!("the access log has no {variable}")),
        };
        if !fields.path {
            spots.paths = lacks("$request");
        }
        if !fields.host && routes.matches_by_host() && !self.handover.is_complete {
            spots.hosts = lacks("$host");
        }
        if !fields.request_time {
            spots.times = lacks("$request_time");
        } else if self.handover.is_active() && !self.metrics.has_times {
            spots.times = lacks_metric_times();
        }
        spots
    }
}

#[cfg(test)]
mod tests;
