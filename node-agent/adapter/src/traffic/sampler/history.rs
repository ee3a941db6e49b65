//! Reads the responses and errors from before the agent's start out of Kong's logs, so that a
//! change right after that start has a baseline to be compared with. This runs once, for the first
//! traffic sample.
//!
//! A batch has the counts of one route's responses. Its `period` says when they were logged, and is
//! `None` if the log's format has no time.

use std::collections::BTreeMap;
use std::fs;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::entry;
use kctl_kong::logs::log_file::LogFile;
use kctl_kong::logs::uncaught::{self, Module, RawError};
use kctl_kong::process::{self, ProcessTree};
use kctl_protocol::time::{Timestamp, millis};
use kctl_protocol::timeline::Counts;
use kctl_reconcile::gateway::{LogHistory, TrafficSample};
use parking_lot::Mutex;

use super::Sampler;
use super::error_logs::ErrorLogs;
use crate::node::KongNode;
use crate::traffic::listeners::has_proxy;
use crate::traffic::log_files::read_chunks;
use crate::traffic::responses::{AccessLog, Lines, MAX_AGE_MS, Written};
use crate::traffic::routes::Routes;

impl Sampler {
    /// Reads the access logs of the HTTP proxy and the stream proxy up to their ends. Adds their
    /// responses and connections to `sample`, both by second and by route. `prepared` has the
    /// settings of the last `kong prepare`.
    pub(super) fn read_past_responses(
        &mut self,
        node: &KongNode,
        prepared: &KongEnv,
        tree: &ProcessTree,
        routes: &Mutex<Routes>,
        sample: &mut TrafficSample,
    ) {
        // Unlike in later samples, a line may be of any age, so it needs its own time.
        let any_age = Written::Before(Timestamp::steady());
        let mut lines = self.logs.read_responses(any_age, &mut routes.lock());
        self.record_starting_point(tree, &lines);
        let any_age = Written::Before(Timestamp::steady());
        let stream_proxy_log = self.logs.read_connections(any_age, &mut routes.lock());
        let connections = stream_proxy_log.lines.batches;
        let are_connections_dated = connections.iter().all(|batch| batch.period.is_some());

        lines.batches.extend(connections);
        // A batch without a time has no place in the history.
        lines.batches.retain(|batch| batch.period.is_some());
        lines.batches.sort_by_key(|batch| batch.period);
        // Only the error log could tell whether an upstream caused a gateway error (502 to 504).
        // Past lines are not compared with that log, so blame the upstream for all.
        for batch in &mut lines.batches {
            let no_limit = u32::MAX;
            batch.blame_upstream(no_limit);
        }

        let access_log = self.logs.access.as_ref();
        // A Kong without a proxy listener has no traffic that could be missing.
        let has_all_requests = !has_proxy(prepared)
            || access_log.is_some_and(|log| has_dated_recent_requests(log, &lines));
        self.lacks_history = !(has_all_requests && are_connections_dated);
        let reload_ticks = node.state_file.snapshot().last_reload_ticks(tree);
        sample.history = Some(LogHistory {
            responses: sum_by_second(&lines),
            // `read_past_errors` reads these separately.
            errors: Vec::new(),
            reloaded_at: reload_ticks.map(process::time_of),
        });
        self.sources.add_batches(lines.batches, sample);
    }

    /// Records when the present workers started, and when the last response was logged. Later
    /// samples need that to place responses before or after a reload, and to judge a silent log.
    fn record_starting_point(&mut self, tree: &ProcessTree, lines: &Lines) {
        let oldest_worker_start = tree.serving().map(|worker| worker.started).min();
        let started_at = process::time_of(oldest_worker_start.unwrap_or(tree.master.started));
        let last_period = lines.batches.last().and_then(|batch| batch.period);
        let last_line_at = last_period.map(|period| period.latest);
        self.sources.begin(started_at, last_line_at);
    }
}

pub(super) fn read_past_errors(
    logs: &mut ErrorLogs,
    prepared: &KongEnv,
) -> Vec<(Timestamp, RawError)> {
    let version = prepared.dialect.version;
    let files = logs.files.iter_mut();
    files
        .flat_map(|log| read_errors(log, version, &logs.modules))
        .collect()
}

/// Reads the uncaught Lua errors of plugins from an error log, each with its time.
fn read_errors(
    log: &mut LogFile,
    version: KongVersion,
    modules: &[Module],
) -> Vec<(Timestamp, RawError)> {
    let mut errors = Vec::new();
    let mut last_time = None;
    read_chunks(log, &mut Vec::new(), |text| {
        for entry in &entry::entries(&entry::decode(text)) {
            last_time = entry.time().or(last_time);
            if let Some(time) = last_time
                && let Some(error) = uncaught::parse(entry, version, modules)
            {
                errors.push((time, error));
            }
        }
    });
    let Some(last_time) = last_time else {
        return Vec::new();
    };

    // The log's times have no time zone. But the last entry was written at the file's modification
    // time, so place each error by its distance from the last entry.
    let end = written_at(log);
    let mut dated_errors = Vec::new();
    for (time, error) in errors {
        let before_end_ms = last_time.duration_since(time).as_millis();
        dated_errors.push((end.minus_ms(before_end_ms.try_into().unwrap_or(0)), error));
    }
    dated_errors
}

/// Whether the log has every recent request, with its time.
fn has_dated_recent_requests(log: &AccessLog, lines: &Lines) -> bool {
    let is_idle =
        lines.responses == 0 || Timestamp::steady().since(written_at(&log.file)) > MAX_AGE_MS;
    let logs_every_status = log.chosen.describe_status_gap().is_none();
    let format_has_time = log.chosen.fields.time;
    // An idle node has no recent lines, so it does not matter whether they would have a time.
    logs_every_status && (format_has_time || is_idle)
}

/// The file's modification time; now if that is unknown.
fn written_at(log: &LogFile) -> Timestamp {
    let age = fs::metadata(log.path())
        .and_then(|metadata| metadata.modified())
        .ok()
        .and_then(|at| at.elapsed().ok());
    Timestamp::steady().minus_ms(age.map_or(0, millis))
}

fn sum_by_second(lines: &Lines) -> Vec<(Timestamp, Counts)> {
    let responses = lines
        .batches
        .iter()
        .filter_map(|batch| Some((batch.period?.earliest, Counts::from(batch.counts))));
    let mut seconds = BTreeMap::<Timestamp, Counts>::new();
    for (time, counts) in responses {
        *seconds.entry(start_of_second(time)).or_default() += counts;
    }
    // Lines in another format count without a status.
    for (&time, requests) in &lines.unreadable_by_time {
        seconds.entry(start_of_second(time)).or_default().requests += requests;
    }
    seconds.into_iter().collect()
}

fn start_of_second(time: Timestamp) -> Timestamp {
    time.minus_ms(time.0 % 1_000)
}
