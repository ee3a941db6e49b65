//! Handles gaps in the traffic counts. A gap is a time in which Kong did not run, or a fault such
//! as a full disk hid its logs. A clock that was set back counts as a gap too.
//!
//! A gap shows nothing about a release, so the leader must not take it for a time without errors.
//! The report therefore says since when its counts are complete.

use kctl_protocol::time::Timestamp;

use super::TrafficRecorder;
use crate::gateway::TrafficSample;

impl TrafficRecorder {
    /// Notes that the agent could not read Kong's traffic, because Kong does not run.
    pub fn note_missing_sample(&mut self) {
        // The agent reloads some Kongs by a restart, and that short stop is no gap. The flag is set
        // just before the agent's own reload, and cleared by the next call of `on_turn`.
        let is_own_restart = self.is_reloading;
        if !is_own_restart {
            self.was_kong_down = true;
        }
    }

    /// Starts the counts over if a gap has ended with `sample`, the newest reading of Kong's logs.
    /// Call it before the sample enters the timeline.
    pub(super) fn close_gap(&mut self, sample: &TrafficSample, now: Timestamp) {
        let previous_sample_at = self.next_report.timeline.until;
        let has_fault_ended = self.next_report.log_fault.is_some() && sample.log_fault.is_none();
        let was_clock_set_back = now < previous_sample_at;
        if self.was_kong_down || has_fault_ended || was_clock_set_back {
            // A node that had traffic before the gap must not look idle after it.
            self.activity.skip(now.since(previous_sample_at));
            // Each new release has to be watched for its full time again.
            self.restart_watches(now);
            self.next_report.complete_since = now;
            self.is_report_urgent = true;
        }
        self.was_kong_down = false;
        self.next_report.log_fault.clone_from(&sample.log_fault);
    }
}
