//! Decides whether a response in a buffered access log was sent before or after a reload of Kong.
//!
//! An old worker writes its buffered lines when it exits, perhaps long after the reload. They must
//! neither blame nor credit the release that runs by then.
//!
//! The agent samples the logs and the workers at intervals. So it knows the time of a
//! reload only as the period between two samples.

use std::collections::{BTreeSet, VecDeque};

use kctl_protocol::time::{Period, Timestamp};

use crate::gateway::TrafficSample;

/// How many changes of the workers are remembered. One reload may take two of them: the new workers
/// start, and then the old ones stop serving.
const MAX_CHANGES: usize = 16;
/// A worker may exit between the reading of the log and the listing of the workers. So its last
/// lines are in the first or the second sample without it.
const SAMPLES_WITH_LAST_LINES: u32 = 2;
/// By how much a busy worker may miss the `flush=` time of nginx's `access_log` directive.
const FLUSH_SLACK_MS: u64 = 250;

#[derive(Debug, Default)]
pub struct Reloads {
    /// When the serving workers changed, oldest first.
    changes: VecDeque<Period>,
    /// The pids of the workers that took connections at the latest sample.
    serving: BTreeSet<i32>,
    /// From the previous sample to this one.
    interval: Option<Period>,
    /// How many of the latest samples in a row showed neither a reload nor a draining worker.
    samples_without_old_workers: u32,
    /// No line that is still in a buffer is older than this.
    buffers_since: Timestamp,
}

impl Reloads {
    /// Notes when the workers of the first sample started.
    pub fn begin(&mut self, workers_started_at: Timestamp) {
        self.changes.push_back(Period {
            earliest: workers_started_at,
            latest: workers_started_at,
        });
    }

    /// Compares the workers of `sample` with those of the previous one.
    pub fn follow(&mut self, sample: &TrafficSample, now: Timestamp) {
        let previous = self.interval.map(|interval| interval.latest);
        let interval = Period {
            earliest: previous.unwrap_or(now).min(now),
            latest: now,
        };
        self.interval = Some(interval);
        // After the clock was set back, forget the changes that now lie in the future.
        self.changes.retain(|change| change.earliest <= now);

        let has_changed = previous.is_some() && self.serving != sample.serving;
        self.serving.clone_from(&sample.serving);
        if has_changed {
            self.changes.push_back(interval);
        }
        if self.changes.len() > MAX_CHANGES {
            self.changes.pop_front();
        }

        let may_have_old_workers = has_changed || !sample.draining.is_empty();
        self.samples_without_old_workers = if may_have_old_workers {
            0
        } else {
            self.samples_without_old_workers.saturating_add(1)
        };
        if self.are_old_buffers_read() {
            // Only the present workers have buffers now, and they began with the latest reload.
            self.buffers_since = self.just_after_latest_reload();
        }
    }

    /// Whether the last lines of all old workers were in earlier samples.
    pub fn are_old_buffers_read(&self) -> bool {
        self.samples_without_old_workers > SAMPLES_WITH_LAST_LINES
    }

    /// Estimates when a response was sent whose log line has no time: since the previous sample, or
    /// earlier by as long as a line can wait in a buffer. `None` before the first sample.
    pub fn estimate_period(&self, buffer_delay_ms: u64) -> Option<Period> {
        let Period { earliest, latest } = self.interval?;
        let earliest = earliest.minus_ms(buffer_delay_ms).minus_ms(FLUSH_SLACK_MS);
        Some(Period {
            earliest: earliest.max(self.buffers_since).min(latest),
            latest,
        })
    }

    /// Whether the whole period lies after the latest reload.
    pub fn is_after_latest(&self, period: Period) -> bool {
        period.earliest >= self.just_after_latest_reload()
    }

    /// Whether a reload may fall into the period, so that its release is unknown.
    pub fn may_fall_into(&self, period: Period) -> bool {
        self.changes.iter().any(|change| change.overlaps(period))
    }

    /// Time 0 if no reload is known, so that every period counts as later.
    fn just_after_latest_reload(&self) -> Timestamp {
        self.changes
            .back()
            .map(|change| change.latest.plus_ms(1))
            .unwrap_or_default()
    }
}
