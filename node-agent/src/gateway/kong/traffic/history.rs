//! Reads what Kong's logs tell of the time before the agent started.

use std::fs;

use jiff::civil::DateTime;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::Counts;

use super::{AccessLog, Sampler, has_proxy, lines, read_chunks};
use crate::gateway::Past;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::kong::Kong;
use crate::gateway::logs::log_file::LogFile;
use crate::gateway::logs::{entry, uncaught};
use crate::gateway::process::{self, ProcessTree};

/// Older requests say nothing about the present.
const RECALLED_MS: u64 = 600_000;

impl Kong {
    /// Whether the agent can tell from Kong's logs if it had traffic a moment ago.
    pub fn knows_past(&self) -> bool {
        let sampler = self.sampler.lock();
        sampler.knows_past || sampler.tree.is_none()
    }

    /// Reads the logs up to their ends.
    pub(super) fn read_past(
        &self,
        sampler: &mut Sampler,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Past {
        let answers = sampler.access_log.as_mut().and_then(answers);
        sampler.knows_past = answers.is_some() || !has_proxy(prepared);

        let mut errors = Vec::new();
        for log in &mut sampler.error_logs {
            let mut found = Vec::new();
            let mut last = None;
            read_chunks(log, |text| {
                for entry in &entry::entries(&entry::decode(text)) {
                    last = entry.time().or(last);
                    found.extend(last.zip(uncaught::parse(
                        entry,
                        prepared.dialect.version,
                        &sampler.modules,
                    )));
                }
            });

            // Entries have no time zone, but the last one is as old as the file.
            let end = written_at(log);
            let before_end =
                |time: DateTime| last?.duration_since(time).as_millis().try_into().ok();
            errors.extend(
                found
                    .into_iter()
                    .map(|(time, error)| (end.minus_ms(before_end(time).unwrap_or(0)), error)),
            );
        }

        let reloaded_at = self.record.memory().reloaded(tree).map(process::time_of);
        Past {
            answers: answers.unwrap_or_default(),
            errors,
            reloaded_at,
        }
    }
}

/// `None` if the log has recent lines without a time.
fn answers(AccessLog { file, reader }: &mut AccessLog) -> Option<Vec<(Timestamp, Counts)>> {
    let begin = Timestamp::now().minus_ms(RECALLED_MS);
    let mut seconds: Vec<(Timestamp, Counts)> = Vec::new();
    let mut has_lines = false;
    let mut has_times = false;
    read_chunks(file, |text| {
        for line in lines(text) {
            let time = reader.formats.time_of(line);
            (has_lines, has_times) = (true, has_times || time.is_some());
            let Some(time) = time.filter(|time| *time >= begin) else {
                continue;
            };

            // The failures of upstreams are not matched with these lines, so each of their statuses counts as one.
            let mut counts = Counts::default();
            counts.upstream_errors += reader.count(line, &mut counts);
            match seconds.last_mut() {
                Some((second, all)) if *second >= time => *all += counts,
                _ => seconds.extend((counts.requests > 0).then_some((time, counts))),
            }
        }
    });
    (has_times || !has_lines || written_at(file) < begin).then_some(seconds)
}

fn written_at(log: &LogFile) -> Timestamp {
    let age = fs::metadata(log.path())
        .and_then(|metadata| metadata.modified())
        .ok()
        .and_then(|at| at.elapsed().ok());
    Timestamp::now().minus_ms(age.map_or(0, kctl_shared::time::millis))
}
