//! Builds the traffic report from what the [`TrafficRecorder`] has counted, and decides when the leader
//! gets a new one.
//!
//! Counts change with every request, so they are reported at intervals. Any other change, such as
//! a new kind of error or a failed probe, is reported at once. With very many routes, the figures
//! by route are costly, so only every second report updates them.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::SLICE_MS;
use kctl_protocol::traffic::{LuaError, TrafficReport, WATCH_MS, WATCH_REQUESTS};

use super::TrafficRecorder;
use crate::gateway::Pace;

/// The time between two reports while no operation needs them.
const SLOW_REPORT_INTERVAL_MS: u64 = 6 * SLICE_MS;

impl TrafficRecorder {
    /// The report that the leader has; `None` before the first one.
    pub fn report(&self) -> Option<TrafficReport> {
        let (_, report) = self.last_report.as_ref()?;
        Some(TrafficReport {
            routes: Some(self.routes.report().clone()),
            ..report.clone()
        })
    }

    /// Replaces the report if a new one is due. Returns whether it did.
    pub fn update_report(&mut self, now: Timestamp) -> bool {
        self.errors.expire(now);
        self.logged.expire(now);
        // Of the errors that plugins log themselves, keep only those that still occur.
        self.logged.retain(|line| line.ongoing.is_some());

        let have_routes_changed_beyond_counts = self.routes.has_news();
        self.is_report_urgent |= have_routes_changed_beyond_counts;
        let report = self.build_report(now);
        let is_due = self.is_report_due(&report, now);
        if is_due {
            if self.is_report_urgent || !self.routes.is_paused(now) {
                self.routes.update_report(now);
            }
            self.last_report = Some((now, report));
            self.is_report_urgent = false;
        }
        is_due
    }

    fn build_report(&self, now: Timestamp) -> TrafficReport {
        // `busy` is a forecast: a watch that began now would probably see a request.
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
            interrupts: self.drains_for_changes || self.restarts_for_changes,
            errors: self.errors.list(),
            logged: logged.collect(),
            watches: watches.collect(),
            // The recorder keeps all other fields up to date in `next_report`.
            ..self.next_report.clone()
        }
    }

    /// Whether the leader needs `report` now. If only counts have changed, it waits for the
    /// interval.
    fn is_report_due(&self, report: &TrafficReport, now: Timestamp) -> bool {
        let Some((reported_at, last)) = &self.last_report else {
            return true;
        };
        if self.is_report_urgent {
            return true;
        }

        // With `abs_diff`, reports continue after the clock was set back.
        let has_interval_passed = now.0.abs_diff(reported_at.0) >= self.report_interval_ms(now);
        let has_recent_traffic = self.has_recent_traffic(now);
        let leader_awaits_requests = self.routes.is_awaited(now);
        let have_counts_changed = last.errors != report.errors || last.watches != report.watches;
        let needs_regular_reports =
            has_recent_traffic || leader_awaits_requests || have_counts_changed;
        if needs_regular_reports && has_interval_passed {
            return true;
        }
        without_counts(last) != without_counts(report)
    }

    /// A node reports after each slice of its timeline if it has just been `Changed`, or may be
    /// `Compared` with changed nodes. Otherwise it reports less often.
    fn report_interval_ms(&self, now: Timestamp) -> u64 {
        match self.pace(now) {
            // The figures by route would be those of the last report, so skip one interval.
            Pace::Compared if self.routes.is_paused(now) => 2 * SLICE_MS,
            Pace::Changed | Pace::ChangedIdle | Pace::Compared => SLICE_MS,
            Pace::Serving | Pace::Idle => SLOW_REPORT_INTERVAL_MS,
        }
    }
}

/// The part of a report whose changes the leader needs at once.
fn without_counts(report: &TrafficReport) -> TrafficReport {
    let mut report = TrafficReport {
        timeline: Default::default(),
        logged: Vec::new(),
        ..report.clone()
    };

    // The leader must learn at once when a watch has reached enough requests or time. So reduce
    // each of the two to 1 if it is enough, and otherwise to 0.
    for watch in report.watches.values_mut() {
        watch.requests = watch
            .requests
            .map(|count| u64::from(count >= WATCH_REQUESTS));
        watch.watched_ms = watch.watched_ms.map(|ms| u64::from(ms >= WATCH_MS));
    }

    // Of an error, drop what changes each time it repeats: its message, count and latest time.
    let watched_errors = report
        .watches
        .values_mut()
        .flat_map(|watch| &mut watch.errors);
    for error in watched_errors.chain(&mut report.errors) {
        error.words.clear();
        error.count = 0;
        error.paused_at = None;
        error.ongoing = error.ongoing.map(|(first, _)| (first, first));
    }
    report
}
