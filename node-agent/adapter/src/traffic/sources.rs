//! Combines the access log, nginx's request counter and the metrics into one sample, and says what
//! none of them shows.
//!
//! | The access log | Requests from | Statuses from | Routes from |
//! |---|---|---|---|
//! | Has everything | log | log | log |
//! | Is buffered | counter | log | log |
//! | Lacks the hosts that routes match | log | log | both; [`Handover`] divides them |
//! | Lacks paths | log | log | metrics |
//! | Is conditional, silent or very late | counter | metrics if they cover most, or log | both |
//! | Cannot be read | counter | metrics | metrics |
//!
//! A *sample* has the traffic since the previous one, and a *batch* the responses of one route and
//! period. The *metrics* are the counters of Kong's `prometheus` plugin, and a *scrape* is one
//! reading of them. A *silent* log lacks most of the requests that nginx counts. A *probe* is a
//! request that the agent itself sends through the proxy.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod blind_spots;
mod connections;
mod merge;

use kctl_kong::logs::access_log::{Buffering, ChosenLog, NoLog};
use kctl_protocol::routes::RouteKey;
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::TrafficSample;
use kctl_reconcile::traffic::responses::handover::{Handover, RouteGroups};
use kctl_reconcile::traffic::responses::reloads::Reloads;
use kctl_reconcile::traffic::responses::request_counter::RequestCounter;
use kctl_reconcile::traffic::responses::silent_log::{
    LogFigures, ProxyClients, SilenceCause, SilentLogCheck,
};
use kctl_reconcile::traffic::responses::upstream_failures::{FailureCounts, UpstreamFailures};

use super::gauges::{Demand, Scraping};
use super::metrics::{Coverage, Metrics, Scrape};
use super::responses::Lines;
use super::stream_proxy::Connections;

/// What is known about Kong's routes.
pub(super) trait RouteLookup {
    fn find_by_label(&self, label: &str) -> Option<RouteKey>;
    fn matches_by_host(&self) -> bool;
    fn has_grpc_routes(&self) -> bool;
    fn list_groups(&self) -> RouteGroups;
}

/// What each source has given since the previous sample.
#[derive(Debug, Default)]
pub(super) struct Inputs {
    pub lines: Lines,
    /// The access log's disk is full, so `lines` may lack requests.
    pub is_disk_full: bool,
    pub connections: Connections,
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
    /// When Kong has reloaded, which tells the responses of old and new workers apart.
    reloads: Reloads,
    silence: SilentLogCheck,
    is_disk_full: bool,
    counter: RequestCounter,
    metrics: Metrics,
    /// Chooses the routes that the metrics count, because the log lacks their hosts.
    handover: Handover,
    /// Upstream failures from the error log that are not yet matched with a 5xx response. The
    /// access log and the metrics each have a copy, because both may show that response.
    failures_for_log: UpstreamFailures,
    failures_for_metrics: UpstreamFailures,
    failures_for_connections: UpstreamFailures,
    /// When responses were last taken from the log in preference to the metrics. After a switch to
    /// the metrics, their batches from before then are dropped as duplicates.
    log_used_at: Timestamp,
}

impl Default for Sources {
    fn default() -> Self {
        Self {
            log: Err(NoLog::NoProxy),
            buffering: Buffering::None,
            reloads: Reloads::default(),
            silence: SilentLogCheck::default(),
            is_disk_full: false,
            counter: RequestCounter::default(),
            metrics: Metrics::default(),
            handover: Handover::default(),
            failures_for_log: UpstreamFailures::default(),
            failures_for_metrics: UpstreamFailures::default(),
            failures_for_connections: UpstreamFailures::default(),
            log_used_at: Timestamp::default(),
        }
    }
}

impl Sources {
    /// Sets the access log after the workers have changed. If it is the same file in the same
    /// format, the verdict on its silence stays.
    pub fn set_log(&mut self, log: Result<ChosenLog, NoLog>) {
        let buffering = log.as_ref().map(|log| log.buffering).unwrap_or_default();
        match (&self.log, &log) {
            (Ok(former), Ok(log)) if former.name == log.name => {
                // Old workers still write to this log with their former buffering.
                self.buffering = self.buffering.max(buffering);
                if former.format_name != log.format_name {
                    self.silence = SilentLogCheck::default();
                }
            }
            _ => {
                self.buffering = buffering;
                self.silence = SilentLogCheck::default();
            }
        }
        self.log = log;
    }

    /// Records two times from before the first sample: when the workers started, and when the
    /// access log got its last line.
    pub fn begin(&mut self, workers_started_at: Timestamp, last_line_at: Option<Timestamp>) {
        self.reloads.begin(workers_started_at);
        self.silence.has_had_lines = last_line_at.is_some_and(|at| at >= workers_started_at);
        self.counter.last_line_at = last_line_at.unwrap_or_default();
    }

    /// Whether lines may be older than the previous sample.
    pub fn is_buffered(&self) -> bool {
        self.buffering != Buffering::None
    }

    /// Adds the requests and responses to `sample`. Returns what to ask Kong's APIs for until the
    /// next sample. If the log lacks lines, `list_clients` is asked for the clients of some ports.
    pub fn combine(
        &mut self,
        mut inputs: Inputs,
        routes: &impl RouteLookup,
        list_clients: impl FnOnce(&[u16]) -> ProxyClients,
        sample: &mut TrafficSample,
        now: Timestamp,
    ) -> Demand {
        self.is_disk_full = inputs.is_disk_full;
        self.reloads.follow(sample, now);
        self.follow_log(&inputs, sample, list_clients, now);

        let lack = self.find_lack(routes);
        sample.counts.requests = self.count_requests(&inputs, lack, now);
        sample.is_counted = self.can_count_requests(&inputs);
        let connections = self.take_connections(&mut inputs, now);
        self.add_responses(inputs, lack, routes, sample, now);
        sample.blind_spots = self.list_blind_spots(lack, routes);
        let uses_metrics = self.prefers_metrics(lack) || self.handover.is_active();
        sample.are_statuses_delayed = uses_metrics || self.is_buffered();
        if routes.has_grpc_routes() {
            sample.blind_spots.grpc_statuses = self.explain_missing_grpc_statuses(uses_metrics);
        }
        self.add_connections(connections, sample);

        self.choose_demand(lack, now)
    }

    /// Updates what is known about the access log: its buffering, and whether it is silent.
    fn follow_log(
        &mut self,
        inputs: &Inputs,
        sample: &TrafficSample,
        list_clients: impl FnOnce(&[u16]) -> ProxyClients,
        now: Timestamp,
    ) {
        let Ok(log) = &self.log else {
            return;
        };
        if self.reloads.are_old_buffers_read() {
            self.buffering = log.buffering;
        }
        let figures = LogFigures {
            counted: inputs.counted.unwrap_or_default(),
            logged: inputs.lines.responses,
            unreadable: inputs.lines.unreadable,
            in_flight: sample.least_in_flight,
            delay_ms: log.buffering.max_delay_ms(),
            is_bypassed: log.is_bypassed,
        };
        self.silence.has_had_lines |= figures.logged > 0;
        // Look for silence only if the log's settings do not explain missing lines already.
        if log.describe_status_gap().is_none() {
            self.silence
                .record(figures, || list_clients(&log.proxy_ports), now);
        }
    }

    fn can_count_requests(&self, inputs: &Inputs) -> bool {
        let has_nginx_counter = inputs.counted.is_some();
        // This includes lines that cannot be parsed, and so give no status.
        let are_all_proxy_lines_counted = inputs.lines.is_complete;
        let can_count_lines = are_all_proxy_lines_counted || self.log_gives_statuses();
        has_nginx_counter || (can_count_lines && !self.is_disk_full)
    }

    fn choose_demand(&self, lack: Lack, now: Timestamp) -> Demand {
        let is_log_complete = lack != Lack::Statuses && self.silence.is_trusted();
        Demand {
            log_shows_traffic: is_log_complete && !self.is_buffered(),
            scraping: self.choose_scraping(lack, now),
        }
    }

    /// How often to read the metrics.
    fn choose_scraping(&self, lack: Lack, now: Timestamp) -> Scraping {
        match lack {
            Lack::Nothing => Scraping::Never,
            Lack::Hosts if self.handover.needs_scrape(now) => Scraping::Often,
            // The log still counts all routes.
            Lack::Hosts if !self.handover.is_active() => Scraping::Seldom,
            Lack::Hosts | Lack::Paths | Lack::Statuses => Scraping::OftenInChange,
        }
    }

    /// Why the access log lacks the statuses of some requests; `None` if it has them all.
    fn describe_status_gap(&self) -> Option<String> {
        match &self.log {
            Ok(log) if self.is_disk_full => {
                Some(format!("the disk of the access log {} is full", log.name))
            }
            Ok(log) => log
                .describe_status_gap()
                .or_else(|| Some(describe_silence(self.silence.cause()?, log))),
            Err(problem) => Some(problem.to_string()),
        }
    }

    fn find_lack(&self, routes: &impl RouteLookup) -> Lack {
        let Ok(log) = &self.log else {
            return Lack::Statuses;
        };
        if self.describe_status_gap().is_some() {
            Lack::Statuses
        } else if !log.fields.path {
            Lack::Paths
        } else if !log.fields.host && routes.matches_by_host() {
            Lack::Hosts
        } else {
            Lack::Nothing
        }
    }

    /// Whether the log gives the statuses of at least some requests.
    fn log_gives_statuses(&self) -> bool {
        let Ok(log) = &self.log else {
            return false;
        };
        if log.format_problem.is_some() {
            // Rely on a doubtful format only after some of its lines could be read.
            return log.format.has_status && self.silence.has_had_lines;
        }
        let is_silent = self.silence.cause().is_some();
        !is_silent
    }

    /// Whether the metrics are the source of every route that they count.
    fn prefers_metrics(&self, lack: Lack) -> bool {
        match lack {
            Lack::Nothing => false,
            // `Handover` chooses the source for each group of routes.
            Lack::Hosts => false,
            Lack::Paths => self.metrics.coverage != Coverage::Nothing,
            Lack::Statuses => match self.metrics.coverage {
                Coverage::Nothing => false,
                Coverage::Some => !self.log_gives_statuses(),
                Coverage::Most => true,
            },
        }
    }

    /// The requests of this sample, from nginx's counter (`counted`) or from the log's lines.
    fn count_requests(&mut self, inputs: &Inputs, lack: Lack, now: Timestamp) -> u64 {
        let lines = inputs.lines.responses + inputs.lines.unreadable;
        // The caller subtracts the probes that it has just sent. The lines of a buffered log come
        // too late for that, so their probes are subtracted here.
        let lines_without_probes = lines.saturating_sub(inputs.lines.probes.answers());
        match inputs.counted {
            // The log may lack lines, so only the counter has every request.
            Some(counted) if lack == Lack::Statuses => counted,
            // The counter is on time, but also has health checks. The lines help to discount those.
            Some(counted) if self.is_buffered() => self.counter.count(
                counted,
                lines_without_probes,
                self.buffering.max_delay_ms(),
                now,
            ),
            None if self.is_buffered() => lines_without_probes,
            // An unbuffered log is up to date. Without the counter, it is the only source anyway.
            Some(_) | None => lines,
        }
    }
}

fn describe_silence(cause: SilenceCause, log: &ChosenLog) -> String {
    let name = &log.name;
    match cause {
        SilenceCause::OtherFormat => format!(
            "kctl cannot read the lines of log_format {}",
            log.format_name
        ),
        SilenceCause::Bypassed => format!("the access log {name} lacks most requests"),
        SilenceCause::NeverWritten => {
            format!("the access log {name} stays empty while Kong counts requests")
        }
    }
}

#[cfg(test)]
mod tests;
