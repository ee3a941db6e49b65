//! Measures the traffic of a node's Kong, so that the leader can judge a change by it.
//!
//! The agent takes a sample at intervals: what Kong has logged since the previous one. During a
//! change, the leader asks for watches, which select the routes whose responses it compares.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_protocol::routes::{RouteCounts, RouteKey, RouteSet, RouteWatches};
use kctl_protocol::spec::Failure;
use kctl_protocol::time::{Period, Timestamp};
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic::BlindSpots;

/// What Kong's workers did since the previous sample.
#[derive(Clone, Debug, Default)]
pub struct TrafficSample {
    /// Totals over all routes. [`Traffic::sample_traffic`] leaves the duration and the numbers of
    /// Lua errors and crashes for its caller to fill in.
    pub counts: Counts,
    /// The agent can count requests.
    pub is_counted: bool,
    /// The fewest requests in flight that [`Traffic::read_gauges`] has found since the previous
    /// sample. `None` if it has read none.
    pub least_in_flight: Option<u64>,
    pub errors: Vec<UncaughtError>,
    /// Some of the warnings and errors that plugins logged themselves.
    pub logged: Vec<UncaughtError>,
    pub crashes: Vec<Crash>,
    pub exits: Vec<ServerExit>,
    /// The pids of the workers that take new connections.
    pub serving: BTreeSet<i32>,
    /// The pids of old workers that finish their requests.
    pub draining: BTreeSet<i32>,
    /// The pids that the agent listed just before its latest reload. They are old workers, even if
    /// no sample has seen them serve.
    pub predecessors: BTreeSet<i32>,
    /// Bytes of private memory of the serving workers.
    pub memory: u64,
    /// New entities in Kong explain the growth of `memory` so far, so it is no leak.
    pub is_memory_explained: bool,
    /// The logs from before the agent's start. Only the first sample has them.
    pub history: Option<LogHistory>,
    /// Why an error log cannot be read, so that `errors` may be incomplete.
    pub unreadable: Option<String>,
    /// A fault that hides one of Kong's logs, such as a full disk.
    pub log_fault: Option<String>,
    /// This Kong loads a change by a restart instead of a reload.
    pub restarts: bool,
    /// How long workers may still use an entity after it has changed in the database.
    pub config_delay_ms: u64,
    /// The responses of `counts` again, by route. The agent's own requests are left out.
    pub responses: Vec<ResponseBatch>,
    /// What the agent cannot measure on this node, such as statuses or latency, and why.
    pub blind_spots: BlindSpots,
    /// Requests are counted before their status is known.
    pub are_statuses_delayed: bool,
}

/// Responses of one route and one period.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseBatch {
    /// `None` if the route is unknown.
    pub route: Option<RouteKey>,
    /// When they were sent; `None` if that was since the last sample.
    pub period: Option<Period>,
    pub counts: RouteCounts,
    /// The 502, 503 and 504 for which the source names no upstream. Either Kong answered for an
    /// upstream that failed, or a plugin sent them. Only the error log can tell which.
    pub gateway_errors: u32,
}

impl ResponseBatch {
    /// Whether all responses are known to be from `moment` or later.
    pub fn begins_at_or_after(&self, moment: Timestamp) -> bool {
        self.period.is_some_and(|period| period.earliest >= moment)
    }

    /// Puts up to `limit` gateway errors down to an upstream. Returns their number.
    pub fn blame_upstream(&mut self, limit: u32) -> u32 {
        let count = self.gateway_errors.min(limit);
        self.gateway_errors -= count;
        self.counts.upstream_errors = self.counts.upstream_errors.saturating_add(count);
        count
    }
}

/// For each watch, by its key in [`RouteWatches`]: the routes that it selects, or the reason why
/// they are unknown.
pub type RouteSets = BTreeMap<String, Result<Arc<RouteSet>, String>>;

/// An error of a plugin, with its place in the plugin's code and without data of the request.
/// [`TrafficSample::logged`] uses the same form for messages that a plugin has logged on purpose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncaughtError {
    /// The process that logged it.
    pub pid: i32,
    /// Empty if a timer of Kong 3 fails outside the files of any plugin. Kong logs no stack trace
    /// then, so the plugin is unknown.
    pub plugin: String,
    /// Empty if Lua named no file.
    pub file: String,
    pub line: u32,
    pub message: String,
    /// Tells errors apart even if their messages were withheld. Without it, the message does.
    pub pattern: Option<String>,
}

/// A worker that ended abnormally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    pub pid: i32,
    /// Such as `on signal 11`.
    pub cause: String,
}

/// An exit of the process that runs a Go plugin.
#[derive(Clone, Debug)]
pub struct ServerExit {
    pub plugin: PluginName,
    pub release: Digest,
    pub message: String,
}

/// What Kong's logs tell of the time before the agent started. Each list is in the order of its
/// log.
#[derive(Clone, Debug, Default)]
pub struct LogHistory {
    /// The responses of each second, with the beginning of that second.
    pub responses: Vec<(Timestamp, Counts)>,
    pub errors: Vec<(Timestamp, UncaughtError)>,
    /// When kctl last reloaded this Kong.
    pub reloaded_at: Option<Timestamp>,
}

/// The node's situation, which decides how often its traffic is measured. Later variants cost more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pace {
    /// The node has no traffic.
    Idle,
    /// The node has traffic, and no operation runs.
    Serving,
    /// The node has traffic during an operation, which may compare it with that of changed nodes.
    Compared,
    /// The node has just been changed, but has no traffic.
    ChangedIdle,
    /// The node has just been changed, and has traffic.
    Changed,
}

impl Pace {
    /// Whether the node was just changed, or is compared with nodes that were.
    pub fn is_during_change(self) -> bool {
        self >= Self::Compared
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The node has no HTTP proxy, or still waits for its first `POST /config`.
    NotSent,
    Passed,
    /// Says what was wrong.
    Failed(String),
}

impl ProbeOutcome {
    pub fn failure(&self) -> Option<&String> {
        match self {
            Self::Failed(why) => Some(why),
            Self::NotSent | Self::Passed => None,
        }
    }
}

/// Measures what Kong's clients get.
#[async_trait]
pub trait Traffic: Send + Sync {
    /// Asks Kong for the figures that its logs lack. The next [`Self::sample_traffic`] returns
    /// them, with the time that Kong took to answer.
    async fn read_gauges(&self, pace: Pace);

    /// What happened since the last call; `None` while Kong does not run. It asks Kong only for
    /// the configured values that a new error may quote, in order to mask them.
    async fn sample_traffic(&self) -> Option<TrafficSample>;

    /// Reads Kong's routes before the first sample, if the log has recent requests from before the
    /// agent's start. Those can then be counted by route.
    async fn read_routes_for_history(&self);

    /// Reads Kong's routes if the last samples or `watches` call for it.
    async fn refresh_routes(&self, watches: &RouteWatches);

    /// The routes of those `watches` that [`Self::refresh_routes`] has looked up. It asks Kong
    /// nothing.
    fn select_routes(&self, watches: &RouteWatches) -> RouteSets;

    /// The outage of Kong's database that may make requests fail now. It asks Kong nothing.
    fn database_outage(&self) -> Option<Failure>;

    /// Asks Kong about its database, for [`Self::database_outage`].
    async fn check_database(&self);

    /// Sends the probe, a test request that the user has defined, through Kong's proxy.
    async fn probe(&self, probe: &Probe) -> ProbeOutcome;
}
