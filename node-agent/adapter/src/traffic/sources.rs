//! Combines the access log, nginx's request counter and the metrics of Kong's `prometheus` plugin
//! into one sample, and says what none of them shows.
//!
//! | The access log | Requests from | Statuses from | Routes from |
//! |---|---|---|---|
//! | Has everything | log | log | log |
//! | Is buffered | counter | log | log |
//! | Lacks the hosts that routes match | log | log | both; [`Handover`] divides them |
//! | Lacks paths | log | log | metrics |
//! | Lacks requests, or is very late | counter | metrics if they cover most, or log | both |
//! | Cannot be read | counter | metrics | metrics |
//!
//! In the last two rows, the log lacks the statuses of some or all requests: [`Missing::Statuses`].
//!
//! A log without hosts shows `a.example/pay` and `b.example/pay` both as `/pay`, so it counts these
//! routes as one group. [`Handover`] gives a group to the metrics once they cover its routes.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod blind_spots;
mod log_status;
mod merge;

use kctl_protocol::routes::RouteKey;
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::TrafficSample;
use kctl_reconcile::traffic::responses::handover::{Handover, RouteGroups};
use kctl_reconcile::traffic::responses::reloads::Reloads;
use kctl_reconcile::traffic::responses::request_counter::RequestCounter;
use kctl_reconcile::traffic::responses::silent_log::ProxyClients;
use kctl_reconcile::traffic::responses::upstream_failures::{FailureCounts, UpstreamFailures};

use self::log_status::{LogStatus, Missing};
use super::gauges::{PollingNeeds, Scraping};
use super::metrics::{Coverage, Metrics, Scrape};
use super::responses::Lines;
use super::stream_proxy::Connections;

/// What is known about Kong's routes.
pub(super) trait RouteLookup {
    /// Finds the route that a label of the metrics names.
    fn find_by_label(&mut self, label: &str) -> Option<RouteKey>;
    fn matches_by_host(&self) -> bool;
    fn has_grpc_routes(&self) -> bool;
    /// The groups of routes that the log cannot tell apart.
    fn list_groups(&self) -> RouteGroups;
}

/// What each source has given since the previous sample.
#[derive(Debug, Default)]
pub(super) struct Inputs {
    pub lines: Lines,
    /// The access log's disk is full, so `lines` may lack requests.
    pub is_disk_full: bool,
    /// The log lines of the stream proxy. Each connection counts as a request.
    pub connections: Connections,
    /// The upstream failures in the error log; `None` if that log is incomplete.
    pub failures: Option<FailureCounts>,
    /// The rise of nginx's counter; `None` if no API shows it.
    pub counted: Option<u64>,
    pub scrape: Option<Scrape>,
}

#[derive(Debug, Default)]
pub(super) struct Sources {
    /// How much the access log shows, and how late. Its `silence` check compares the lines with
    /// nginx's counter, and stops trusting a log that lacks most requests.
    pub log: LogStatus,
    /// When Kong has reloaded, which tells the responses of old and new workers apart.
    reloads: Reloads,
    counter: RequestCounter,
    metrics: Metrics,
    /// Chooses the routes that the metrics count, because the log lacks their hosts.
    handover: Handover,
    /// Upstream failures from the error log that are not yet matched with a 5xx response. The
    /// access log, the metrics and the stream proxy's log each have a copy, because any of them
    /// may show that response.
    failures_for_log: UpstreamFailures,
    failures_for_metrics: UpstreamFailures,
    failures_for_connections: UpstreamFailures,
    /// When responses were last taken from the log in preference to the metrics. After a switch to
    /// the metrics, their batches from before then are dropped as duplicates.
    log_used_at: Timestamp,
}

impl Sources {
    /// Records two times from before the first sample: when the workers started, and when the
    /// access log got its last line.
    pub fn begin(&mut self, workers_started_at: Timestamp, last_line_at: Option<Timestamp>) {
        self.reloads.begin(workers_started_at);
        self.log.silence.has_had_lines = last_line_at.is_some_and(|at| at >= workers_started_at);
        self.counter.last_line_at = last_line_at.unwrap_or_default();
    }

    /// Adds the requests and responses to `sample`. Returns what to ask Kong's APIs for until the
    /// next sample. `list_clients` finds who is connected to the given ports. It is called only if
    /// the log has fewer lines than nginx has counted requests.
    pub fn combine(
        &mut self,
        mut inputs: Inputs,
        routes: &mut impl RouteLookup,
        list_clients: impl FnOnce(&[u16]) -> ProxyClients,
        sample: &mut TrafficSample,
        now: Timestamp,
    ) -> PollingNeeds {
        self.reloads.follow(sample, now);
        // Old workers keep the log buffering from before a reload, until their last lines are read.
        if self.reloads.are_old_buffers_read() {
            self.log.forget_old_buffering();
        }
        self.log
            .record(&inputs, sample.least_in_flight, list_clients, now);

        let missing = self.log.find_missing(routes.matches_by_host());
        sample.counts.requests = self.count_requests(&inputs, missing, now);
        sample.is_counted = self.can_count_requests(&inputs);
        let connections = self.take_connections(&mut inputs, now);
        self.add_responses(inputs, missing, routes, sample, now);
        sample.blind_spots = self.list_blind_spots(missing, routes);
        let uses_metrics = self.prefers_metrics(missing) || self.handover.is_active();
        sample.are_statuses_delayed = uses_metrics || self.log.is_buffered();
        if routes.has_grpc_routes() {
            sample.blind_spots.grpc_statuses = self.explain_missing_grpc_statuses(uses_metrics);
        }
        self.add_connections(connections, sample);

        self.choose_polling(missing, now)
    }

    /// Whether any source gives the number of requests: nginx's counter, or the log's lines.
    fn can_count_requests(&self, inputs: &Inputs) -> bool {
        let has_nginx_counter = inputs.counted.is_some();
        // A complete count of the lines is enough, even if they cannot be parsed for a status.
        let can_count_lines = inputs.lines.is_complete || self.log.gives_statuses();
        has_nginx_counter || (can_count_lines && !inputs.is_disk_full)
    }

    fn choose_polling(&self, missing: Missing, now: Timestamp) -> PollingNeeds {
        let is_log_complete = missing != Missing::Statuses && self.log.silence.is_trusted();
        PollingNeeds {
            log_shows_traffic: is_log_complete && !self.log.is_buffered(),
            scraping: self.choose_scraping(missing, now),
        }
    }

    /// How often to read the metrics.
    fn choose_scraping(&self, missing: Missing, now: Timestamp) -> Scraping {
        match missing {
            Missing::Nothing => Scraping::Never,
            Missing::Hosts if self.handover.needs_scrape(now) => Scraping::Often,
            // The log still counts all routes.
            Missing::Hosts if !self.handover.is_active() => Scraping::Seldom,
            Missing::Hosts | Missing::Paths | Missing::Statuses => Scraping::OftenInChange,
        }
    }

    /// Whether the metrics are the source of every route that they count.
    fn prefers_metrics(&self, missing: Missing) -> bool {
        match missing {
            Missing::Nothing => false,
            // `Handover` chooses the source for each group of routes.
            Missing::Hosts => false,
            Missing::Paths => self.metrics.coverage != Coverage::Nothing,
            // `coverage` says for how many of the node's requests the metrics have a status.
            Missing::Statuses => match self.metrics.coverage {
                Coverage::Nothing => false,
                Coverage::Some => !self.log.gives_statuses(),
                Coverage::Most => true,
            },
        }
    }

    /// The requests of this sample, from nginx's counter (`counted`) or from the log's lines.
    fn count_requests(&mut self, inputs: &Inputs, missing: Missing, now: Timestamp) -> u64 {
        let lines = inputs.lines.responses + inputs.lines.unreadable;
        // Probes, the agent's own test requests, must not count. The caller subtracts those that
        // it has just sent. A buffered log shows them too late for that, so subtract them here.
        let lines_without_probes = lines.saturating_sub(inputs.lines.probes.answers());
        match inputs.counted {
            // The log may lack lines, so only the counter has every request.
            Some(counted) if missing == Missing::Statuses => counted,
            // The counter is on time, but also has health checks. The lines help to discount those.
            Some(counted) if self.log.is_buffered() => self.counter.count(
                counted,
                lines_without_probes,
                self.log.buffering.max_delay_ms(),
                now,
            ),
            None if self.log.is_buffered() => lines_without_probes,
            // An unbuffered log is up to date. Without the counter, it is the only source anyway.
            Some(_) | None => lines,
        }
    }
}

#[cfg(test)]
mod tests;
