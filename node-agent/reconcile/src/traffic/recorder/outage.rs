//! Keeps an outage of Kong's database out of the traffic figures, because errors, statuses and
//! latency then say nothing about a release.
//!
//! The timeline loses the counts of that time, except for crashes. Watches start over after the
//! outage, and their probes wait until then.

use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, Slice};

use super::TrafficRecorder;

/// An outage of the database may have begun so many milliseconds before the agent knows it.
const UNNOTICED_MS: u64 = 5_000;

impl TrafficRecorder {
    /// Notes whether Kong's database is down now. The agent calls this before it records traffic,
    /// and in each turn of its main loop.
    pub fn note_outage(&mut self, outage: Option<Failure>, now: Timestamp) {
        match outage {
            Some(outage) => self.note_database_down(outage, now),
            None => self.note_database_up(),
        }
    }

    /// Forgets the last outage as soon as it no longer has to be reported.
    fn note_database_up(&mut self) {
        self.lacks_database = false;
        if self.last_outage.is_some() && self.reported_outage().is_none() {
            self.last_outage = None;
            self.is_report_urgent = true;
        }
    }

    fn note_database_down(&mut self, outage: Failure, now: Timestamp) {
        let is_new_outage = !self.lacks_database;
        self.lacks_database = true;
        self.last_outage = Some(outage);
        // Keep the watches at their beginning until the database is back.
        self.restart_watches(now);
        if is_new_outage {
            self.is_report_urgent = true;
            self.mark_unnoticed_outage(now);
            self.routes.begin_outage(now.minus_ms(UNNOTICED_MS), now);
        } else {
            self.routes.extend_outage(now);
        }
    }

    /// Marks the last slices as part of a new outage, which may have spoilt them before the agent
    /// noticed it.
    fn mark_unnoticed_outage(&mut self, now: Timestamp) {
        let timeline = &mut self.next_report.timeline;
        let unnoticed_period = now.minus_ms(UNNOTICED_MS)..now;
        let dated_slices = timeline.ending_at(timeline.until);
        let spoilt_count = dated_slices.within(unnoticed_period).count();
        for slice in timeline.slices.iter_mut().rev().take(spoilt_count) {
            mark_as_outage(slice);
        }
    }

    /// The outage to report. It stays until the probes that it has delayed are answered, because
    /// the leader has to wait for them.
    pub fn reported_outage(&self) -> Option<&Failure> {
        let has_delayed_probes = self.watches.values().any(|active| active.are_probes_due);
        if self.lacks_database || has_delayed_probes {
            self.last_outage.as_ref()
        } else {
            None
        }
    }
}

/// Keeps of a slice only what does not depend on Kong's database.
pub(super) fn mark_as_outage(slice: &mut Slice) {
    let Counts { ms, crashes, .. } = slice.counts;
    slice.counts = Counts {
        ms,
        outage_ms: ms,
        crashes,
        ..Counts::default()
    };
    slice.least_in_flight = None;
}
