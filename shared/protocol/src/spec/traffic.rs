//! What an agent sees of its Kong's traffic: what clients get, and the errors of plugins.
//!
//! After a node has loaded a release, its agent watches the requests for a while. The agent only
//! counts. The leader decides whether the watch has lasted long enough, and whether it shows harm.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::name::PluginName;
use crate::routes::RouteReport;
use crate::spec::Grant;
use crate::time::Timestamp;
use crate::timeline::Timeline;

/// A watch is complete after this many requests. If a release fails one request in ten, the chance
/// that none of them fails is 1 in 37,000.
pub const WATCH_REQUESTS: u64 = 100;
/// A watch is complete after this many milliseconds, however few requests came.
pub const WATCH_MS: u64 = 10_000;
/// The highest value of `--max-watch`. To wait longer between waves, users have `--bake`.
pub const LONGEST_WATCH_MS: u64 = 600_000;
/// Requests within this many milliseconds count as one burst.
pub const BURST_MS: u64 = 900;
/// How many bursts make traffic regular. Fewer may come from a person who tries something.
pub const REGULAR_BURSTS: usize = 3;
/// Replaces the parts of an error message that also occur in the client's request.
pub const SCRUBBED: &str = "…";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficReport {
    /// Requests arrive at the node's proxy.
    pub busy: bool,
    /// A change takes this node out of service for a moment: the agent drains it, or restarts its
    /// Kong.
    pub interrupts: bool,
    /// Why the agent cannot read Kong's error log, or not all of it.
    pub unreadable: Option<String>,
    /// Errors of the releases that run, and of their predecessors.
    pub errors: Vec<LuaError>,
    pub watches: BTreeMap<PluginName, Watch>,
    #[serde(default)]
    pub timeline: Timeline,
    /// A sample of the warnings and errors that plugins logged themselves in the last minute.
    #[serde(default)]
    pub logged: Vec<LuaError>,
    /// How the latest worker that ended abnormally did so, such as `on signal 11`.
    #[serde(default)]
    pub last_crash: String,
    /// For how many milliseconds, at most, Kong still uses a plugin configuration that has changed
    /// in its database.
    #[serde(default)]
    pub config_delay_ms: u64,
    #[serde(default)]
    pub routes: Option<RouteReport>,
    #[serde(default)]
    pub blind_spots: BlindSpots,
    /// The agent counts a request before it learns the status, from a buffered log or from metrics.
    #[serde(default)]
    pub are_statuses_delayed: bool,
    /// The agent watches the routes of a change after its end. Not so with `--local`.
    #[serde(default)]
    pub watches_later: bool,
    /// The counts have no gap from this time on, by the node's clock. Earlier, the agent or Kong
    /// did not run, or a fault hid the logs.
    #[serde(default)]
    pub complete_since: Timestamp,
    /// The fault that hides Kong's logs now, such as a full disk. Logs that Kong's settings turn
    /// off do not count.
    #[serde(default)]
    pub log_fault: Option<String>,
}

/// What the agent cannot see of requests. Each field has the cause, such as "the access log has no
/// $request_time".
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlindSpots {
    /// It sees no statuses, or may see them too late for a watch.
    pub statuses: Option<String>,
    /// It can attribute no request to a route.
    pub paths: Option<String>,
    /// It cannot tell some routes apart. Set only if routes of this Kong match by host.
    pub hosts: Option<String>,
    /// It does not know how long each request took.
    pub times: Option<String>,
    /// It may take failed gRPC calls for successes. Set only if this Kong has gRPC routes.
    pub grpc_statuses: Option<String>,
    /// It sees no statuses of the stream proxy's connections, or too late for a watch.
    pub connection_statuses: Option<String>,
    /// It does not see connections that are still open. Set if this Kong has a stream proxy.
    pub open_connections: Option<String>,
}

/// What happened on a node since it loaded a release for an operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// Identifies the leader's order to load the release.
    pub grant: Grant,
    /// The node's own Admin API shows configurations of the plugin.
    pub configured: bool,
    /// For how many milliseconds the agent has watched, up to [`WATCH_MS`]; `None` on a node that
    /// is known to be idle.
    pub watched_ms: Option<u64>,
    /// Clients' requests on all routes; `None` if the agent cannot count them.
    pub requests: Option<u64>,
    pub errors: Vec<LuaError>,
    /// How many of the user's test requests (`--probe`) got the expected status.
    pub probes_passed: u32,
    /// What was wrong with the first probe that failed.
    pub probe_failure: Option<String>,
}

/// The uncaught errors of one release at one line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LuaError {
    pub plugin: String,
    /// `None` for a plugin that kctl does not manage.
    pub release: Option<Digest>,
    /// Relative to a Lua root where that is known; empty if Lua named no file.
    pub file: String,
    pub line: u32,
    /// Lua's message for the latest error.
    pub words: String,
    /// The common prefix of the messages of all these errors, with `#` for numbers and ids.
    pub pattern: String,
    pub count: u64,
    /// The times of the first and the latest error of the current series, by the node's clock.
    /// `None` once the errors have stopped.
    pub ongoing: Option<(Timestamp, Timestamp)>,
    /// The latest error before that series.
    #[serde(default)]
    pub earlier: Option<Timestamp>,
    /// When these errors last paused for a while although the node served requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_at: Option<Timestamp>,
    /// This entry counts exits of a Go plugin's server instead of Lua errors. `words` then
    /// describes the latest exit.
    #[serde(default)]
    pub is_exit: bool,
}

impl LuaError {
    /// Whether `former` is the same error in another release. Lines move between releases, so the
    /// messages decide.
    pub fn repeats(&self, former: &Self) -> bool {
        // An exit of a plugin server always counts as new, because it harms all requests.
        if self.is_exit {
            return false;
        }
        if self.plugin != former.plugin || self.file != former.file {
            return false;
        }
        // An empty pattern would match every message, so the line has to decide.
        if former.pattern.is_empty() {
            return self.line == former.line;
        }
        self.pattern.starts_with(&former.pattern) || self.is_scrubbed_from(former)
    }

    /// Whether this pattern equals that of `other`, except for parts that are [`SCRUBBED`].
    ///
    /// The agent scrubs words that also occur in the client's request. So `user not found` can
    /// become `… not found` for one request, and must still count as the same error.
    pub fn is_scrubbed_from(&self, other: &Self) -> bool {
        // Each `SCRUBBED` matches any text, like `*` in a glob: `PREFIX…MIDDLE…SUFFIX`.
        let Some((prefix, rest)) = self.pattern.split_once(SCRUBBED) else {
            return false;
        };
        let (middle, suffix) = rest.rsplit_once(SCRUBBED).unwrap_or(("", rest));
        let other_middle = other.pattern.strip_circumfix(prefix, suffix);
        other_middle.is_some_and(|text| contains_unscrubbed_parts(text, middle))
    }

    /// `file:line: words`.
    pub fn message(&self) -> String {
        match self.file.as_str() {
            "" => self.words.clone(),
            file => format!("{file}:{}: {}", self.line, self.words),
        }
    }
}

/// Whether `text` has the parts between the [`SCRUBBED`] marks of `pattern`, in the same order.
fn contains_unscrubbed_parts(mut text: &str, pattern: &str) -> bool {
    for part in pattern.split(SCRUBBED) {
        match text.split_once(part) {
            Some((_, after)) => text = after,
            None => return false,
        }
    }
    true
}
