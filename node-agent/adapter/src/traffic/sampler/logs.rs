//! Keeps Kong's logs open from one sample to the next, each at the position up to which it was
//! read. `master` is always the pid of nginx's master, and `prepared` has the settings that
//! `kong prepare` wrote.

use std::path::Path;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::access_log::{self, ChosenLog, NoLog};
use kctl_kong::logs::log_file::{self, LogFile};
use kctl_protocol::time::Timestamp;

use super::attribution::{find_route_of_entry, find_route_of_response};
use super::error_logs::{Entries, ErrorLogs};
use crate::traffic::listeners::{StreamListeners, has_proxy};
use crate::traffic::log_files::{CHUNK_BYTES, Sharing, name_error_logs};
use crate::traffic::responses::{AccessLog, Lines, Written};
use crate::traffic::routes::Routes;
use crate::traffic::sent_probes::SentProbes;
use crate::traffic::sources::Inputs;
use crate::traffic::stream_proxy::{Connections, StreamProxy};

#[derive(Debug, Default)]
pub(super) struct Logs {
    pub errors: ErrorLogs,
    pub access: Option<AccessLog>,
    /// The access log of the settings, while the agent cannot read what Kong writes there.
    unreadable_access: Option<LogFile>,
    pub stream_proxy: Option<StreamProxy>,
    /// The agent's own requests that have yet to appear in the access log.
    pub probes: SentProbes,
}

impl Logs {
    /// Opens the logs that `prepared` names, and returns the access log that it has chosen. Logs
    /// that are already open keep their position. A new access log is read from `history_bytes`
    /// before its end.
    pub fn open(
        &mut self,
        prefix: &Path,
        prepared: &KongEnv,
        master: i32,
        history_bytes: u64,
    ) -> Result<ChosenLog, NoLog> {
        let locate = |name: &str| log_file::locate_for(master, prefix, name);
        let mut open_logs = std::mem::take(&mut self.errors.files);
        open_logs.extend(self.access.take().map(|log| log.file));

        // The HTTP proxy's error log and then the stream proxy's, which may be the same file.
        let mut error_paths = Vec::from(name_error_logs(prepared).map(locate));
        error_paths.dedup();
        for path in error_paths {
            let file = reuse_or_open(&mut open_logs, &path, CHUNK_BYTES);
            self.errors.files.push(file);
        }
        // Forget the last check that nginx writes to these files, so that it is repeated.
        self.errors.verified_files = None;

        let is_readable = |name: &str| is_live_log(&locate(name), &open_logs, master);
        let choice = if has_proxy(prepared) {
            access_log::choose_readable(prefix, |key| prepared.get(key), is_readable)
        } else {
            Err(NoLog::NoProxy)
        };
        if let Ok(chosen) = &choice {
            let file = reuse_or_open(&mut open_logs, &locate(&chosen.name), history_bytes);
            // What else Kong writes to this file, such as errors or requests to its APIs.
            let sharing = Sharing::of(&file, chosen, &self.errors.files, locate);
            self.access = Some(AccessLog::new(file, chosen.clone(), sharing));
        }
        self.unreadable_access = match &choice {
            Err(NoLog::Unreadable(name)) => Some(LogFile::near_end(&locate(name), 0)),
            _ => None,
        };
        self.open_stream_log(prefix, prepared, master, history_bytes);
        choice
    }

    /// Whether an unreadable access log has become readable. nginx can reopen its logs without new
    /// workers.
    pub fn has_regained_access_log(&self, master: i32) -> bool {
        let log = self.unreadable_access.as_ref();
        log.is_some_and(|log| is_live_log(log.path(), &[], master))
    }

    /// Opens the log of TCP and UDP connections, if Kong has stream listeners.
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
        // Keep this over a reload: the check of the traffic after it must know that connections
        // last long, and so reach the log late.
        proxy.long_connection_at = long_connection_at;
        self.stream_proxy = Some(proxy);
    }

    /// Reads what is new: HTTP responses, stream connections, and the entries of the error logs.
    /// `written` says whether all responses came since the last sample, or are older because nginx
    /// buffers the access log. The stream proxy decides that for its own log.
    pub fn read(
        &mut self,
        prepared: &KongEnv,
        master: i32,
        written: Written,
        routes: &mut Routes,
    ) -> (Inputs, Entries) {
        self.probes.expire(Timestamp::steady());
        // nginx logs an upstream's failure before the response. So if the error log is read second,
        // it has the failure behind every response that was read.
        let lines = self.read_responses(written, routes);
        let connections = self.read_connections(Written::SinceLastSample, routes);
        let fields = self.access.as_ref().map(|log| log.chosen.fields);
        let entries = self.errors.read(prepared, master, |entry| {
            find_route_of_entry(entry, fields, routes)
        });

        // If the error log was not read in full, the failures are unknown rather than zero.
        let is_complete = entries.problem.is_none();
        let inputs = Inputs {
            lines,
            is_disk_full: self.access.iter().any(|log| log.file.is_disk_full()),
            connections,
            failures: is_complete.then(|| entries.upstream_failures.clone()),
            ..Inputs::default()
        };
        (inputs, entries)
    }

    pub fn read_responses(&mut self, written: Written, routes: &mut Routes) -> Lines {
        let Some(log) = &mut self.access else {
            return Lines::default();
        };
        let fields = log.chosen.fields;
        // The Admin API may share this log. `admin_segment` is set if a path looks like one of its
        // own, such as `/plugins/1`, so that a catch-all route does not get that response.
        log.read(written, &mut self.probes, &mut |response, admin_segment| {
            find_route_of_response(response, fields, admin_segment, routes)
        })
    }

    pub fn read_connections(&mut self, written: Written, routes: &mut Routes) -> Connections {
        let Some(proxy) = &mut self.stream_proxy else {
            return Connections::default();
        };
        let find_route = |port| routes.find_for_connection(port);
        proxy.read(written, Timestamp::steady(), find_route)
    }

    /// Finds a fault of the machine that hides a log from the agent: a full disk, or a file that
    /// was deleted or replaced. A log that Kong's settings hide is no fault.
    pub fn find_fault(&self, is_error_log_unreadable: bool, master: i32) -> Option<String> {
        let access_log = self.access.iter().map(|log| &log.file);
        let mut readable_logs = access_log.chain(&self.errors.files);
        if let Some(log) = readable_logs.find(|log| log.is_disk_full()) {
            return Some(format!("the disk of {} is full", log.path().display()));
        }
        let mut unreadable_logs = Vec::from_iter(&self.unreadable_access);
        if is_error_log_unreadable {
            let http_error_log = self.errors.files.first();
            unreadable_logs.extend(http_error_log);
        }
        // A log is lost if nginx still writes to a former file of that name.
        let log = unreadable_logs
            .into_iter()
            .find(|log| !log.is_written_by(master) && log.is_lost_to(master))?;
        Some(format!("{} was deleted or replaced", log.path().display()))
    }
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
