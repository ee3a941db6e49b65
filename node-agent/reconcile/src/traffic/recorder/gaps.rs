//! Handles gaps in the counts: times in which Kong did not run, or a fault hid its logs.
//!
//! Such a time shows nothing about a release. So the report says since when its counts are
//! complete, and the watches start again at the gap's end.

use kctl_protocol::time::Timestamp;

use super::TrafficRecorder;
use crate::gateway::TrafficSample;

impl TrafficRecorder {
    /// Notes that there is no sample, because Kong does not run.
    pub fn note_missing_sample(&mut self) {
        // The agent itself restarts some Kongs to load a change.
        self.has_missed_sample |= !self.has_reloaded;
    }

    /// Ends the gap, if `sample` is the first complete one after it.
    pub(super) fn close_gap(&mut self, sample: &TrafficSample, now: Timestamp) {
        let has_fault_ended = self.next_report.log_fault.is_some() && sample.log_fault.is_none();
        let was_clock_set_back = now < self.next_report.timeline.until;
        if self.has_missed_sample || has_fault_ended || was_clock_set_back {
            self.activity
                .skip(now.since(self.next_report.timeline.until));
            self.next_report.complete_since = now;
            self.is_report_urgent = true;
            self.restart_watches(now);
        }
        self.has_missed_sample = false;
        self.next_report.log_fault.clone_from(&sample.log_fault);
    }
}
