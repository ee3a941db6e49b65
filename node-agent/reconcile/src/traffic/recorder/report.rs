//! Builds the traffic report from what the [`TrafficRecorder`] has counted, and decides when the
//! leader gets a new one.
//!
//! A report has the node's counts over time (the timeline), its Lua errors, the counts by route,
//! and a watch for each new release: its requests, errors and test results since it was loaded.
//!
//! Counts change with every request, so they are reported at intervals. Any other change, such as
//! a new kind of error or a failed test request, is reported at once.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::SLICE_MS;
use kctl_protocol::traffic::{LuaError, TrafficReport, WATCH_MS, WATCH_REQUESTS};

use super::TrafficRecorder;
use crate::gateway::Pace;

/// The time between two reports while no operation needs them. The timeline grows by one slice of
/// counts every [`SLICE_MS`].
const SLOW_REPORT_INTERVAL_MS: u64 = 6 * SLICE_MS;

impl TrafficRecorder {
    /// The report that the leader has; `None` before the first one.
    pub fn report(&self) -> Option<TrafficReport> {
        let mut report = self.last_report.clone()?;
        report.routes = Some(self.routes.report().clone());
        Some(report)
    }

    /// Replaces the report if a new one is due. Returns whether it did.
    pub fn update_report(&mut self, now: Timestamp) -> bool {
        self.errors.expire(now);
        self.logged.expire(now);
        // Of the errors that plugins log themselves, keep only those that still occur.
        self.logged.retain(|line| line.ongoing.is_some());

        self.is_report_urgent |= self.routes.has_changed_beyond_counts();
        let report = self.build_report(now);
        if !self.is_report_due(&report, now) {
            return false;
        }
        // Counts for thousands of routes are costly to build. After a costly build they are
        // throttled for a while, and a regular report repeats the last ones.
        if self.is_report_urgent || !self.routes.is_throttled(now) {
            self.routes.update_report(now);
        }
        self.last_report = Some(report);
        self.reported_at = now;
        self.is_report_urgent = false;
        true
    }

    fn build_report(&self, now: Timestamp) -> TrafficReport {
        let busy = self.activity.is_busy(now);
        // Errors that plugins have logged themselves are reported without their text.
        let logged = self.logged.list().into_iter().map(|line| LuaError {
            words: String::new(),
            ..line
        });
        let watches = self
            .watches
            .iter()
            .map(|(plugin, active)| (plugin.clone(), active.report(busy, now)));
        TrafficReport {
            busy,
            // Whether a change takes this node out of service for a moment.
            interrupts: self.drains_for_changes || self.restarts_for_changes,
            errors: self.errors.list(),
            logged: logged.collect(),
            watches: watches.collect(),
            // The recorder keeps all other fields up to date in `next_report`.
            ..self.next_report.clone()
        }
    }

    fn is_report_due(&self, report: &TrafficReport, now: Timestamp) -> bool {
        let Some(last) = &self.last_report else {
            return true;
        };
        self.is_report_urgent
            || (self.has_interval_passed(now) && self.needs_regular_reports(last, report, now))
            || without_counts(last) != without_counts(report)
    }

    /// An idle node sends no regular reports, unless the leader waits for its next request.
    fn needs_regular_reports(
        &self,
        last: &TrafficReport,
        report: &TrafficReport,
        now: Timestamp,
    ) -> bool {
        let have_counts_changed = last.errors != report.errors || last.watches != report.watches;
        have_counts_changed || self.has_recent_traffic(now) || self.routes.is_request_awaited(now)
    }

    /// Whether the interval between regular reports has passed. It is short on a node that has just
    /// been changed, and on a node that the leader may compare with changed ones (`Compared`).
    fn has_interval_passed(&self, now: Timestamp) -> bool {
        let interval_ms = match self.pace(now) {
            // New counts by route are too costly for now, so skip a report that would repeat them.
            Pace::Compared if self.routes.is_throttled(now) => 2 * SLICE_MS,
            Pace::Changed | Pace::ChangedIdle | Pace::Compared => SLICE_MS,
            Pace::Serving | Pace::Idle => SLOW_REPORT_INTERVAL_MS,
        };
        // With `abs_diff`, reports continue after the clock was set back.
        now.0.abs_diff(self.reported_at.0) >= interval_ms
    }
}

/// A copy for comparisons, with only the parts whose changes the leader needs at once.
fn without_counts(report: &TrafficReport) -> TrafficReport {
    let mut report = TrafficReport {
        timeline: Default::default(),
        logged: Vec::new(),
        ..report.clone()
    };
    report.errors.iter_mut().for_each(forget_repetitions);
    for watch in report.watches.values_mut() {
        watch.errors.iter_mut().for_each(forget_repetitions);
        // A watch is complete after enough requests or time, which the leader must learn at once.
        // So keep of each number only whether it is enough, as 1 or 0.
        watch.requests = watch
            .requests
            .map(|count| u64::from(count >= WATCH_REQUESTS));
        watch.watched_ms = watch.watched_ms.map(|ms| u64::from(ms >= WATCH_MS));
    }
    report
}

/// Drops what changes each time an error repeats: its message, its count and its latest times.
fn forget_repetitions(error: &mut LuaError) {
    error.words.clear();
    error.count = 0;
    error.paused_at = None;
    error.ongoing = error.ongoing.map(|(first, _latest)| (first, first));
}
