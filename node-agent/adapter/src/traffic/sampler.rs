//! Follows Kong's logs and kctl's plugin servers from one traffic sample to the next.
//!
//! A reload may change the logs, their format and the plugins' files, so the sampler sets up its
//! sources again whenever the serving workers change.
//!
//! A *sample* has the responses, Lua errors and crashes since the last one. In all functions,
//! `prepared` is the settings that `kong prepare` wrote, and `master` is the pid of nginx's master.

mod lua_files;

use std::path::Path;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::access_log::{self, NoLog};
use kctl_kong::logs::log_file::{self, FileId, LogFile};
use kctl_kong::logs::uncaught::{self, Module, RawError};
use kctl_kong::logs::{entry, error_log};
use kctl_kong::process::{self, ProcessId, plugin_servers};
use kctl_kong::servers::Server;
use kctl_log_format::{Fields, Response, split_request_line};
use kctl_protocol::routes::RouteKey;
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::TrafficSample;
use kctl_router::route_table::{LoggedRequest, MethodSource};
use tokio::time::Instant;

pub(crate) use self::lua_files::list_modules;
use super::listeners::{StreamListeners, has_proxy};
use super::log_files::{CHUNK_BYTES, Sharing, name_error_logs, read_chunks};
use super::responses::{AccessLog, Age, Lines};
use super::routes::Routes;
use super::sent_probes::SentProbes;
use super::sources::{Inputs, Sources};
use super::stream_proxy::{Connections, StreamProxy};
use super::upstreams::{self, FailureCounts};

/// One sample keeps at most this many of the lines that plugins logged themselves.
const MAX_PLUGIN_LINES: usize = 32;

/// The open sources of traffic samples, each with the position up to which it was read.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// When a serving worker last crashed.
    pub crashed_at: Option<Instant>,

    /// The processes for which the sources below were set up; `None` before the first sample.
    pub(super) worker_set: Option<WorkerSet>,
    pub(super) error_logs: Vec<LogFile>,
    pub(super) access_log: Option<AccessLog>,
    /// The access log of the settings, while the agent cannot read what Kong writes there.
    unreadable_access_log: Option<LogFile>,
    pub(super) stream_proxy: Option<StreamProxy>,
    /// The test requests that the agent has sent through the proxy.
    pub(super) probes: SentProbes,
    pub(super) sources: Sources,
    /// The Lua files of kctl's plugins, to attribute errors to them.
    pub(super) modules: Vec<Module>,
    /// The access log showed whether Kong had traffic before the first sample.
    pub(super) has_history: bool,
    /// The files of `proxy_error_log` at the last successful check that the master writes to it.
    /// The check is repeated only if they change, as after a rotation.
    verified_log_files: Option<Vec<FileId>>,
    servers: Vec<WatchedServer>,
    pub(super) raw: RawErrors,
}

/// The parts of the present sample that have yet to be masked.
#[derive(Debug, Default)]
pub(super) struct RawErrors {
    pub uncaught: Vec<RawError>,
    pub logged: Vec<RawError>,
    /// From before the agent's start.
    pub past: Vec<(Timestamp, RawError)>,
    pub exited: Vec<Server>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct WorkerSet {
    pub master: ProcessId,
    pub workers: Vec<ProcessId>,
}

/// A plugin server of kctl that Kong's settings name.
#[derive(Debug)]
struct WatchedServer {
    server: Server,
    /// Its number of exits at the last sample.
    exit_count: Option<u64>,
}

#[derive(Default)]
struct ErrorLogTotals {
    upstream_failures: FailureCounts,
    skipped_bytes: u64,
}

impl Sampler {
    /// Opens Kong's logs. Logs that are already open keep their position.
    pub(super) fn open_logs(&mut self, prefix: &Path, prepared: &KongEnv, master: i32) {
        let locate = |name: &str| log_file::locate_for(master, prefix, name);
        let mut open_logs = self.take_open_logs();

        let mut error_paths = Vec::from(name_error_logs(prepared).map(locate));
        error_paths.dedup();
        self.error_logs = error_paths
            .iter()
            .map(|path| reuse_or_open(&mut open_logs, path, CHUNK_BYTES))
            .collect();
        self.verified_log_files = None;

        // An access log is opened `history_bytes` before its end. Only the first sample needs those
        // earlier requests.
        let is_first_sample = self.worker_set.is_none();
        let history_bytes = if is_first_sample { CHUNK_BYTES } else { 0 };

        let is_readable = |name: &str| is_live_log(&locate(name), &open_logs, master);
        let choice = if has_proxy(prepared) {
            access_log::choose_readable(prefix, |key| prepared.get(key), is_readable)
        } else {
            Err(NoLog::NoProxy)
        };
        if let Ok(chosen) = &choice {
            let file = reuse_or_open(&mut open_logs, &locate(&chosen.name), history_bytes);
            let sharing = Sharing::of(&file, chosen, &self.error_logs, locate);
            self.access_log = Some(AccessLog::new(file, chosen.clone(), sharing));
        }
        self.unreadable_access_log = match &choice {
            Err(NoLog::Unreadable(name)) => Some(LogFile::near_end(&locate(name), 0)),
            _ => None,
        };
        self.sources.set_log(choice);
        self.open_stream_log(prefix, prepared, master, history_bytes);
    }

    /// Whether an unreadable access log has become readable. nginx can reopen its logs without new
    /// workers.
    pub(super) fn has_regained_access_log(&self, master: i32) -> bool {
        let log = self.unreadable_access_log.as_ref();
        log.is_some_and(|log| is_live_log(log.path(), &[], master))
    }

    fn open_stream_log(
        &mut self,
        prefix: &Path,
        prepared: &KongEnv,
        master: i32,
        history_bytes: u64,
    ) {
        let former = self.stream_proxy.take();
        let long_connection_at = former.as_ref().and_then(|proxy| proxy.long_connection_at);
        let mut open_logs = Vec::from_iter(former.and_then(StreamProxy::into_file));
        let Some(listeners) = StreamListeners::of(|key| prepared.get(key)) else {
            return;
        };
        let locate = |name: &str| log_file::locate_for(master, prefix, name);
        let is_readable = |name: &str| is_live_log(&locate(name), &open_logs, master);
        let choice = access_log::choose_stream_log(prefix, |key| prepared.get(key), is_readable);
        let open = |name: &str| reuse_or_open(&mut open_logs, &locate(name), history_bytes);
        let mut proxy = StreamProxy::new(listeners, choice, open);
        // Each reload reopens the logs, and the watch that follows must know of long connections.
        proxy.long_connection_at = long_connection_at;
        self.stream_proxy = Some(proxy);
    }

    /// Removes all log files from the sampler, so that the caller can reuse or close them.
    fn take_open_logs(&mut self) -> Vec<LogFile> {
        let mut logs = std::mem::take(&mut self.error_logs);
        logs.extend(self.access_log.take().map(|log| log.file));
        logs
    }

    /// Watches the servers that `prepared` names. Those already watched keep their count of exits.
    pub(super) fn watch_servers(&mut self, prepared: &KongEnv) {
        self.servers = plugin_servers::of(prepared)
            .into_iter()
            .filter_map(|server| server.managed_server())
            .map(|server| {
                let previous = self.servers.iter().find(|watched| watched.server == server);
                let exit_count = previous.and_then(|watched| watched.exit_count);
                WatchedServer { server, exit_count }
            })
            .collect();
    }

    /// Adds new errors, crashes and exits of servers to `sample`. Returns what the logs say about
    /// responses.
    pub(super) fn read_into(
        &mut self,
        sample: &mut TrafficSample,
        prepared: &KongEnv,
        master: i32,
        routes: &mut Routes,
    ) -> Inputs {
        let now = Timestamp::now();
        // Lines of a buffered log may be older than the previous sample.
        let age = if self.sources.is_buffered() {
            Age::Before(now)
        } else {
            Age::Fresh
        };
        self.probes.expire(now);
        // nginx logs an upstream's failure before the response. So if the error log is read second,
        // it has the failure behind every response that was read.
        let lines = self.read_access_log(age, routes);
        let connections = self.read_connections(Age::Fresh, routes);
        let totals = self.read_error_logs(prepared, master, routes, sample);
        self.raw.exited = self.read_exits(prepared);

        sample.unreadable = self.find_error_log_problem(prepared, master);
        let is_error_log_unreadable = sample.unreadable.is_some();
        sample.log_fault = self.find_fault(is_error_log_unreadable, master);
        if sample.unreadable.is_none() && self.error_logs.iter().any(LogFile::is_disk_full) {
            sample.unreadable = Some("its disk is full".to_owned());
        }
        if sample.unreadable.is_none() && totals.skipped_bytes > 0 {
            sample.unreadable = Some("it grows too fast to read all of it".to_owned());
        }
        Inputs {
            lines,
            is_disk_full: self.access_log.iter().any(|log| log.file.is_disk_full()),
            connections,
            // If the error log was not read in full, the failures are unknown rather than zero.
            failures: sample
                .unreadable
                .is_none()
                .then_some(totals.upstream_failures),
            ..Inputs::default()
        }
    }

    pub(super) fn read_access_log(&mut self, age: Age, routes: &mut Routes) -> Lines {
        let Some(log) = &mut self.access_log else {
            return Lines::default();
        };
        let fields = log.chosen.fields;
        log.read(age, &mut self.probes, &mut |response, admin_segment| {
            find_route_of_response(response, fields, admin_segment, routes)
        })
    }

    pub(super) fn read_connections(&mut self, age: Age, routes: &Routes) -> Connections {
        let Some(proxy) = &mut self.stream_proxy else {
            return Connections::default();
        };
        proxy.read(age, Timestamp::now(), |port| {
            routes.attribute_connection(port)
        })
    }

    fn read_error_logs(
        &mut self,
        prepared: &KongEnv,
        master: i32,
        routes: &mut Routes,
        sample: &mut TrafficSample,
    ) -> ErrorLogTotals {
        let fields = self.access_log.as_ref().map(|log| log.chosen.fields);
        let version = prepared.dialect.version;
        let mut totals = ErrorLogTotals::default();
        for log in &mut self.error_logs {
            let mut buffer = Vec::new();
            totals.skipped_bytes += read_chunks(log, &mut buffer, |text| {
                for entry in &entry::entries(&entry::decode(text)) {
                    if error_log::blames_upstream(entry) {
                        let route = find_route_of_entry(entry, fields, routes);
                        *totals.upstream_failures.entry(route).or_default() += 1;
                    } else if let Some(error) = uncaught::parse(entry, version, &self.modules) {
                        self.raw.uncaught.push(error);
                    } else {
                        sample.crashes.extend(error_log::parse_crash(entry, master));
                        if self.raw.logged.len() < MAX_PLUGIN_LINES {
                            self.raw.logged.extend(uncaught::parse_plugin_log(entry));
                        }
                    }
                }
            });
        }
        totals
    }

    /// The servers that have exited since the last sample. A server restarts at
    /// most once a second.
    fn read_exits(&mut self, prepared: &KongEnv) -> Vec<Server> {
        // If the clock was set back, `modified` may be in the future. `ticks_of` then returns the
        // present, so `prepared_at` is never later than now.
        let prepared_at = process::time_of(process::ticks_of(prepared.modified));
        let recent_since = Timestamp::now().minus_ms(plugin_servers::RECENT_MS);

        let mut new_exits = Vec::new();
        for WatchedServer { server, exit_count } in &mut self.servers {
            let exits = server.exits();
            let is_new = match *exit_count {
                Some(previous_count) => exits.count > previous_count,
                // The server has no earlier count. Its exit is new if it is recent, and happened
                // under the current settings.
                None => exits.at >= recent_since && exits.at >= prepared_at,
            };
            *exit_count = Some(exits.count);
            if is_new {
                new_exits.push(server.clone());
            }
        }
        new_exits
    }

    /// Finds a fault that hides a log which Kong's settings would let the agent read.
    fn find_fault(&self, is_error_log_unreadable: bool, master: i32) -> Option<String> {
        let access_log = self.access_log.iter().map(|log| &log.file);
        if let Some(log) = access_log
            .chain(&self.error_logs)
            .find(|log| log.is_disk_full())
        {
            return Some(format!("the disk of {} is full", log.path().display()));
        }
        let mut unreadable_logs = Vec::from_iter(&self.unreadable_access_log);
        if is_error_log_unreadable {
            unreadable_logs.extend(self.error_logs.first());
        }
        let log = unreadable_logs
            .into_iter()
            .find(|log| !log.is_written_by(master) && log.is_lost_to(master))?;
        Some(format!("{} was deleted or replaced", log.path().display()))
    }

    /// Explains why the agent cannot see the errors of plugins in the error log; `None` if it can.
    /// Caches a successful check in `verified_log_files`.
    fn find_error_log_problem(&mut self, prepared: &KongEnv, master: i32) -> Option<String> {
        if let Some(level @ ("crit" | "alert" | "emerg")) = prepared.get("log_level") {
            return Some(format!("log_level = {level} hides errors"));
        }

        // `open_logs` puts the HTTP proxy's log first, before that of the stream proxy.
        let Some(proxy_log) = self.error_logs.first() else {
            // Not reached: `open_logs` runs before the first read, and adds even an unreadable log.
            return None;
        };
        let files = Vec::from_iter(proxy_log.ids());
        let is_verified = self.verified_log_files.as_ref() == Some(&files);
        if is_verified || proxy_log.is_written_by(master) {
            self.verified_log_files = Some(files);
            return None;
        }
        let setting = prepared.get("proxy_error_log").unwrap_or("logs/error.log");
        Some(format!(
            "proxy_error_log = {setting} is not a readable file that Kong writes to"
        ))
    }
}

/// The route of a response in the access log.
///
/// Kong's Admin API may log to the same file. If the path looks like one of that API, such as
/// `/plugins/1`, then `admin_segment` is its first segment. Such a response counts only if a
/// route's path has that segment too, so a catch-all route like `/` does not get it.
fn find_route_of_response(
    response: &Response<'_>,
    fields: Fields,
    admin_segment: Option<&str>,
    routes: &mut Routes,
) -> Option<RouteKey> {
    let target = response.target?;
    if let Some(segment) = admin_segment
        && !routes.names_segment(target, segment)
    {
        return None;
    }
    routes.attribute(&LoggedRequest {
        method: response.method,
        method_source: if fields.request_line {
            MethodSource::RequestLine
        } else {
            MethodSource::Variable
        },
        host: response.host,
        target,
        status: Some(response.status),
    })
}

/// The route of the request in an entry of the error log. It uses only the `fields` that the access
/// log has too, so that both logs give the same route.
fn find_route_of_entry(
    entry: &entry::Entry<'_>,
    fields: Option<Fields>,
    routes: &mut Routes,
) -> Option<RouteKey> {
    let (request, host) = upstreams::parse_context(entry.context)?;
    let (method, target) = split_request_line(request.as_bytes())?;
    let mut request = LoggedRequest {
        method: Some(method),
        method_source: MethodSource::RequestLine,
        host: host.map(str::as_bytes),
        target,
        // The entry has no status. This is the usual answer after an upstream's failure.
        status: Some(502),
    };
    // An access log without paths gives no routes to agree with.
    if let Some(fields) = fields
        && fields.path
    {
        // The error page hides every other method from `$request_method`.
        let shows_method = fields.request_line || (fields.method && method == b"HEAD");
        if !shows_method {
            request.method = None;
        }
        if !fields.host {
            request.host = None;
        }
    }
    routes.attribute(&request)
}

/// Whether the agent can read what nginx writes to the log at `path`. After a rotation, nginx may
/// still write to the former file, which only a log in `open_logs` follows.
fn is_live_log(path: &Path, open_logs: &[LogFile], master: i32) -> bool {
    let present_file = LogFile::near_end(path, 0);
    let mut logs = open_logs.iter().chain([&present_file]);
    logs.any(|log| log.path() == path && log.is_written_by(master))
}

/// Takes the log at `path` out of `open_logs`, or opens it `history_bytes` before its end.
fn reuse_or_open(open_logs: &mut Vec<LogFile>, path: &Path, history_bytes: u64) -> LogFile {
    match open_logs.iter().position(|log| log.path() == path) {
        Some(index) => open_logs.remove(index),
        None => LogFile::near_end(path, history_bytes),
    }
}
