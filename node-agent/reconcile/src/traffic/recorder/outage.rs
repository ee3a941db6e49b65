//! Keeps an outage of Kong's database out of the traffic figures, because errors, statuses and
//! latency then say nothing about a release. An outage affects three things:
//!
//! - The timeline, the node's counts in short slices of time. Those slices keep only their crashes.
//! - The counts by route, which leave the time out.
//! - The watches, which count a new release's requests and send it the user's test requests
//!   (probes). They start over after the outage, and send their probes only then.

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

    /// The outage to report. It is still reported after its end until all probes are answered,
    /// because it explains why the leader has to wait for them.
    pub fn reported_outage(&self) -> Option<&Failure> {
        let has_delayed_probes = self.watches.values().any(|watch| watch.are_probes_due);
        if self.is_database_down || has_delayed_probes {
            self.last_outage.as_ref()
        } else {
            None
        }
    }

    fn note_database_up(&mut self) {
        self.is_database_down = false;
        // Forget the outage once it is no longer reported, or a later watch's probes would bring
        // it back into the report.
        if self.last_outage.is_some() && self.reported_outage().is_none() {
            self.last_outage = None;
            self.is_report_urgent = true;
        }
    }

    fn note_database_down(&mut self, outage: Failure, now: Timestamp) {
        if self.is_database_down {
            self.routes.extend_outage(now);
        } else {
            self.begin_outage(now);
        }
        self.last_outage = Some(outage);
        // This runs again and again during the outage, so the watches begin at its end.
        self.restart_watches(now);
    }

    /// Also drops the latest counts, which the outage may have spoilt before the agent noticed it.
    fn begin_outage(&mut self, now: Timestamp) {
        self.is_database_down = true;
        self.is_report_urgent = true;
        let earliest_start = now.minus_ms(UNNOTICED_MS);
        self.routes.begin_outage(earliest_start, now);

        // Slices have only lengths. `ending_at` dates them, backwards from the newest.
        let timeline = &mut self.next_report.timeline;
        let dated_slices = timeline.ending_at(timeline.until);
        let spoilt_count = dated_slices.within(earliest_start..now).count();
        for slice in timeline.slices.iter_mut().rev().take(spoilt_count) {
            mark_as_outage(slice);
        }
    }
}

/// Clears a slice's figures, except its length and its crashes, which no outage explains.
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
