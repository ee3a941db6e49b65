//! Reads the responses and errors from before the agent's start out of Kong's logs, so that a
//! change right after that start has a baseline to be compared with.
//!
//! This runs once, for the first traffic sample. *Answers* are Kong's responses to its clients, and
//! a *batch* counts those of one route and period.

use std::collections::BTreeMap;
use std::fs;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::entry;
use kctl_kong::logs::log_file::LogFile;
use kctl_kong::logs::uncaught::{self, Module, RawError};
use kctl_kong::process::{self, ProcessTree};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::Counts;
use kctl_reconcile::gateway::{LogHistory, TrafficSample};

use crate::Kong;
use crate::traffic::listeners::has_proxy;
use crate::traffic::log_files::read_chunks;
use crate::traffic::responses::{AccessLog, Age, Lines, MAX_AGE_MS};
use crate::traffic::sampler::Sampler;

impl Kong {
    /// Whether Kong's logs show the traffic from before the agent's start. Assumes so until the
    /// first sample has read them.
    pub fn has_traffic_history(&self) -> bool {
        let sampler = self.traffic.sampler();
        let awaits_first_sample = sampler.worker_set.is_none();
        sampler.has_history || awaits_first_sample
    }

    /// Reads the logs up to their ends, and adds their responses to the answers of `sample`.
    pub(crate) fn read_history(
        &self,
        sampler: &mut Sampler,
        prepared: &KongEnv,
        tree: &ProcessTree,
        sample: &mut TrafficSample,
    ) -> LogHistory {
        let mut lines =
            sampler.read_access_log(Age::Before(Timestamp::now()), &mut self.traffic.routes());
        record_starting_point(sampler, tree, &lines);
        let connections =
            sampler.read_connections(Age::Before(Timestamp::now()), &self.traffic.routes());
        let has_undated_connections = connections
            .lines
            .batches
            .iter()
            .any(|batch| batch.period.is_none());
        lines.batches.extend(connections.lines.batches);
        lines.batches.sort_by_key(|batch| batch.period);
        // A batch without a time has no place in the history.
        lines.batches.retain(|batch| batch.period.is_some());
        blame_upstream_for_gateway_errors(&mut lines);
        let responses = sum_by_second(&lines);
        sampler.has_history =
            is_history_complete(sampler, prepared, &lines) && !has_undated_connections;

        sampler.sources.add_batches(lines.batches, sample);

        for log in &mut sampler.error_logs {
            let errors = read_errors(log, prepared.dialect.version, &sampler.modules);
            sampler.raw.past.extend(errors);
        }

        let reloaded_at = self
            .node
            .state_file
            .snapshot()
            .last_reload_ticks(tree)
            .map(process::time_of);
        LogHistory {
            responses,
            errors: Vec::new(),
            reloaded_at,
        }
    }
}

fn blame_upstream_for_gateway_errors(lines: &mut Lines) {
    // Only the error log could tell whether an upstream caused a gateway error (502 to 504).
    // Past lines are not compared with that log, so blame the upstream for all.
    for batch in &mut lines.batches {
        let no_limit = u32::MAX;
        batch.blame_upstream(no_limit);
    }
}

fn is_history_complete(sampler: &Sampler, prepared: &KongEnv, lines: &Lines) -> bool {
    // A Kong without a proxy listener has no traffic that could be missing.
    if !has_proxy(prepared) {
        return true;
    }
    match &sampler.access_log {
        Some(log) => shows_the_past(log, lines),
        None => false,
    }
}

/// Records when the present workers started, and when the last response was logged. Later samples
/// need that to place responses before or after a reload, and to judge a silent log.
fn record_starting_point(sampler: &mut Sampler, tree: &ProcessTree, lines: &Lines) {
    let oldest_worker_start = tree.serving().map(|worker| worker.started).min();
    let workers_started_at = process::time_of(oldest_worker_start.unwrap_or(tree.master.started));
    let last_period = lines.batches.last().and_then(|batch| batch.period);
    let last_line_at = last_period.map(|period| period.latest);
    sampler.sources.begin(workers_started_at, last_line_at);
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
    errors
        .into_iter()
        .map(|(time, error)| {
            let before_end_ms = last_time
                .duration_since(time)
                .as_millis()
                .try_into()
                .unwrap_or(0);
            (end.minus_ms(before_end_ms), error)
        })
        .collect()
}

/// Whether the log has every recent request, with its time.
fn shows_the_past(log: &AccessLog, lines: &Lines) -> bool {
    let is_idle =
        lines.responses == 0 || Timestamp::now().since(written_at(&log.file)) > MAX_AGE_MS;
    let logs_every_status = log.chosen.describe_status_gap().is_none();
    // An idle node has no recent lines, so it does not matter whether they would have a time.
    logs_every_status && (log.chosen.fields.time || is_idle)
}

fn written_at(log: &LogFile) -> Timestamp {
    let age = fs::metadata(log.path())
        .and_then(|metadata| metadata.modified())
        .ok()
        .and_then(|at| at.elapsed().ok());
    Timestamp::now().minus_ms(age.map_or(0, kctl_protocol::time::millis))
}

fn sum_by_second(lines: &Lines) -> Vec<(Timestamp, Counts)> {
    let responses = lines
        .batches
        .iter()
        .filter_map(|batch| Some((batch.period?.earliest, Counts::from(batch.counts))));
    // Lines in another format count without a status.
    let unreadable = lines.unreadable_by_time.iter().map(|(&time, &requests)| {
        (
            time,
            Counts {
                requests,
                ..Counts::default()
            },
        )
    });
    let mut seconds = BTreeMap::<Timestamp, Counts>::new();
    for (time, counts) in responses.chain(unreadable) {
        let start_of_second = time.minus_ms(time.0 % 1_000);
        *seconds.entry(start_of_second).or_default() += counts;
    }
    seconds.into_iter().collect()
}
