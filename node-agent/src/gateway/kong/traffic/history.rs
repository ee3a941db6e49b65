//! Reads the responses and errors from before the agent's start out of Kong's logs, so that a
//! change right after that start has a baseline to be compared with.

use std::fs;

use kctl_conf_editor::dialect::KongVersion;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::Counts;

use super::log_files::{lines, read_chunks};
use super::responses::AccessLog;
use super::{Sampler, has_proxy};
use crate::gateway::LogHistory;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::kong::Kong;
use crate::gateway::logs::entry;
use crate::gateway::logs::log_file::LogFile;
use crate::gateway::logs::uncaught::{self, Module, UncaughtError};
use crate::gateway::process::{self, ProcessTree};

/// Older requests say nothing about the present.
const HISTORY_MS: u64 = 600_000;

impl Kong {
    /// Whether Kong's logs show the traffic from before the agent's start. Assumes so until the
    /// first sample has read them.
    pub fn has_traffic_history(&self) -> bool {
        let sampler = self.sampler.lock();
        let awaits_first_sample = sampler.worker_set.is_none();
        sampler.has_history || awaits_first_sample
    }

    /// Reads the logs up to their ends.
    pub(super) fn read_history(
        &self,
        sampler: &mut Sampler,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> LogHistory {
        let answers = sampler.access_log.as_mut().and_then(read_responses);
        // A Kong without a proxy listener has no traffic that could be missing.
        sampler.has_history = answers.is_some() || !has_proxy(prepared);

        let mut errors = Vec::new();
        for log in &mut sampler.error_logs {
            errors.extend(read_errors(log, prepared.dialect.version, &sampler.modules));
        }

        let reloaded_at = self
            .state_file
            .snapshot()
            .last_reload_ticks(tree)
            .map(process::time_of);
        LogHistory {
            answers: answers.unwrap_or_default(),
            errors,
            reloaded_at,
        }
    }
}

/// Reads the uncaught Lua errors of plugins from an error log, each with its time.
fn read_errors(
    log: &mut LogFile,
    version: KongVersion,
    modules: &[Module],
) -> Vec<(Timestamp, UncaughtError)> {
    let mut errors = Vec::new();
    let mut last_time = None;
    read_chunks(log, |text| {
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

/// Counts the responses of each second. Returns `None` if the log has recent lines without a time.
fn read_responses(AccessLog { file, reader }: &mut AccessLog) -> Option<Vec<(Timestamp, Counts)>> {
    let window_start = Timestamp::now().minus_ms(HISTORY_MS);
    let mut seconds: Vec<(Timestamp, Counts)> = Vec::new();
    let mut has_lines = false;
    let mut has_times = false;
    read_chunks(file, |text| {
        for line in lines(text) {
            let time = reader.formats.time_of(line);
            has_lines = true;
            has_times |= time.is_some();
            let Some(time) = time.filter(|time| *time >= window_start) else {
                continue;
            };

            // Only the error log could tell whether an upstream caused a gateway error (502 to
            // 504). Past lines are not compared with that log, so blame the upstream for all.
            let mut counts = Counts::default();
            let gateway_errors = reader.count_line(line, &mut counts);
            counts.upstream_errors += gateway_errors;
            add_to_second(&mut seconds, time, counts);
        }
    });

    let format_lacks_times = has_lines && !has_times;
    if format_lacks_times && written_at(file) >= window_start {
        return None;
    }
    Some(seconds)
}

fn written_at(log: &LogFile) -> Timestamp {
    let age = fs::metadata(log.path())
        .and_then(|metadata| metadata.modified())
        .ok()
        .and_then(|at| at.elapsed().ok());
    Timestamp::now().minus_ms(age.map_or(0, kctl_shared::time::millis))
}

/// Adds the `counts` of one log line to the list of seconds. A line that is out of order counts
/// toward the latest second.
fn add_to_second(seconds: &mut Vec<(Timestamp, Counts)>, time: Timestamp, counts: Counts) {
    match seconds.last_mut() {
        Some((latest_second, total)) if *latest_second >= time => *total += counts,
        _ if counts.requests > 0 => seconds.push((time, counts)),
        _ => {}
    }
}
