//! Adds a sample, what Kong has logged since the last one, to the next traffic report:
//!
//! - as one slice of the timeline, which has the node's counts over time,
//! - to the tallies, which count the errors of each release,
//! - to the watches, which count the requests and errors of each new release.
//!
//! The agent's own test requests (probes) are left out.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::Slice;

use super::outage::mark_as_outage;
use super::{QUIET_MS, TrafficRecorder};
use crate::gateway::{TrafficSample, UncaughtError};

/// Passed as an error's time. The tally then counts the error without recording when it occurred.
const COUNT_ONLY: Option<Timestamp> = None;

impl TrafficRecorder {
    /// Adds a sample to the timeline, the errors and the watches.
    pub fn record(&mut self, sample: TrafficSample, now: Timestamp) {
        let is_reload = self.workers.update(&sample, now);
        let is_first_sample = self.next_report.timeline.slices.is_empty();
        self.routes.advance(now);
        // The counts start over after a gap: Kong was down, or its logs could not be read.
        self.close_gap(&sample, now);
        // The first sample also has the `history`: what Kong logged before the agent's start.
        if let Some(history) = &sample.history {
            self.record_log_history(history, now);
        }

        let mut counts = self.subtract_probes(sample.counts);
        if counts.requests > 0 {
            self.activity.record(now);
            self.routes.note_request(now);
        }
        if sample.is_counted {
            self.count_watched_requests(counts.requests);
        }
        // The exit of a plugin server counts like an uncaught Lua error.
        counts.lua_errors += self.record_errors_and_exits(&sample, now);
        // The tally sees that an error has paused by the time of the last earlier sample with
        // requests. This call overwrites that time, so it must follow the recording of the errors.
        if counts.requests > 0 {
            self.errors.note_requests(now);
        }
        counts.crashes += self.record_crashes(&sample);

        let has_begun_crashing = counts.crashes > 0 && !self.has_recent_crash(now);
        if is_first_sample || is_reload || has_begun_crashing {
            self.is_report_urgent = true;
        }

        // Kong has got new entities, so the growth of its memory so far is no leak.
        if sample.is_memory_explained {
            self.forget_memory();
        }
        let slice = Slice {
            counts,
            least_in_flight: sample.least_in_flight,
            memory: sample.memory,
            is_reload,
            has_old_workers: !sample.draining.is_empty(),
        };
        let slice_start = self.next_report.timeline.until.min(now);
        self.push_slice(slice, now);
        if is_reload {
            self.note_reload_for_routes(slice_start, now);
        }
        self.routes.record(&sample.responses, slice_start);
        self.note_kong_setup(sample);
    }

    /// Marks the past memory as not measured, so that the search for a leak starts over.
    fn forget_memory(&mut self) {
        for slice in &mut self.next_report.timeline.slices {
            slice.memory = 0;
        }
    }

    fn has_recent_crash(&self, now: Timestamp) -> bool {
        let recent_counts = self.next_report.timeline.ending_at(now).last(QUIET_MS);
        recent_counts.crashes > 0
    }

    fn push_slice(&mut self, mut slice: Slice, now: Timestamp) {
        if self.is_database_down {
            // The outage covers the whole slice, so set the slice's length first.
            slice.counts.ms = now.since(self.next_report.timeline.until);
            mark_as_outage(&mut slice);
        }
        self.next_report.timeline.push(slice, now);
    }

    /// Notes that Kong has reloaded during the newest slice.
    fn note_reload_for_routes(&mut self, slice_start: Timestamp, now: Timestamp) {
        // `slice_start` is the end of the previous slice. The first slice has none, so use `now`.
        let has_earlier_slice = self.next_report.timeline.slices.len() > 1;
        let reload_start = if has_earlier_slice { slice_start } else { now };
        self.routes.note_reload(reload_start, now);
    }

    /// Keeps what the sample says about Kong's set-up, such as what cannot be measured there.
    fn note_kong_setup(&mut self, sample: TrafficSample) {
        // Without the paths of requests, the agent cannot attribute them to routes.
        let why_paths_are_unknown = sample.blind_spots.paths.clone();
        self.routes.set_attribution_obstacle(why_paths_are_unknown);

        self.next_report.unreadable = sample.unreadable;
        self.next_report.blind_spots = sample.blind_spots;
        self.next_report.are_statuses_delayed = sample.are_statuses_delayed;
        self.next_report.config_delay_ms = sample.config_delay_ms;
        self.can_count_requests = sample.is_counted;
        // Some Kongs load a change by a restart instead of a reload.
        self.restarts_for_changes = sample.restarts;
    }

    /// Tallies the sample's errors. Returns how many count for the timeline: uncaught errors of
    /// serving workers, and exits of plugin servers.
    fn record_errors_and_exits(&mut self, sample: &TrafficSample, now: Timestamp) -> u64 {
        let mut count = sample.exits.len() as u64;
        for error in &sample.errors {
            count += u64::from(self.record_error(error, now));
        }
        for exit in &sample.exits {
            self.errors.record_exit(exit, Some(now));
            if let Some(watch) = self.watches.get_mut(&exit.plugin) {
                watch.errors.record_exit(exit, COUNT_ONLY);
            }
        }
        for line in &sample.logged {
            // Errors that plugins log themselves have their own tally, and are not in the timeline.
            if self.workers.is_serving(line.pid) {
                let release = self.workers.current_releases.get(&line.plugin).copied();
                self.logged.record(line, release, Some(now));
            }
        }
        count
    }

    /// Returns how many serving workers have crashed. Old workers may crash while they exit.
    fn record_crashes(&mut self, sample: &TrafficSample) -> u64 {
        let mut count = 0;
        for crash in &sample.crashes {
            if self.workers.is_serving(crash.pid) {
                count += 1;
                self.next_report.last_crash.clone_from(&crash.cause);
            }
        }
        count
    }

    /// Tallies an uncaught error, and returns whether it counts for the timeline. An error of an
    /// old worker does not: it only adds to the count of its release.
    pub(super) fn record_error(&mut self, error: &UncaughtError, at: Timestamp) -> bool {
        // Plugins throw errors while Kong's database is down, which is no fault of their release.
        if self.is_database_down {
            return false;
        }
        let Some(releases) = self.workers.releases_of(error.pid) else {
            return false;
        };
        let release = releases.get(&error.plugin).copied();
        if !self.workers.is_serving(error.pid) {
            self.errors.record(error, release, COUNT_ONLY);
            return false;
        }

        self.errors.record(error, release, Some(at));
        for (plugin, watch) in &mut self.watches {
            // An error that names no plugin counts for every watch.
            if error.plugin.is_empty() || plugin.as_str() == error.plugin {
                watch.errors.record(error, release, COUNT_ONLY);
            }
        }
        true
    }
}
