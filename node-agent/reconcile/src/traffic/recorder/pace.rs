//! Chooses the [`Pace`] at which the agent samples Kong's traffic.
//!
//! The pace is fastest while a new release is watched, for the first [`WATCH_MS`] after its reload.
//! Other nodes speed up during a change too, because the leader compares them with changed ones.
//!
//! From slowest to fastest: `Idle`, `Serving`, `Compared`, `ChangedIdle`, `Changed`.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::SLICE_MS;
use kctl_protocol::traffic::WATCH_MS;

use super::{QUIET_MS, TrafficRecorder};
use crate::gateway::Pace;

/// If a release has served this many requests, any error that has not shown yet is rare.
const AMPLE_REQUESTS: u64 = 5_000;

impl TrafficRecorder {
    /// Chooses how closely Kong has to be sampled now.
    pub fn pace(&self, now: Timestamp) -> Pace {
        let has_recent_traffic = self.has_recent_traffic(now);
        if self.was_just_changed(now) {
            return if has_recent_traffic || self.expects_traffic() {
                Pace::Changed
            } else {
                Pace::ChangedIdle
            };
        }

        // The leader may wait for the next request to a changed route, even on a nearly idle node.
        if self.routes.is_request_awaited(now) {
            return Pace::Compared;
        }
        if !has_recent_traffic {
            return Pace::Idle;
        }
        let reports_routes_of_a_change = self.routes.has_watches();
        if self.has_operation || reports_routes_of_a_change {
            Pace::Compared
        } else {
            Pace::Serving
        }
    }

    /// Whether a new release is being watched, or may be about to be.
    fn was_just_changed(&self, now: Timestamp) -> bool {
        // Traffic is counted in slices of time, so allow for the last slice of a watch.
        let is_watching = self
            .watches
            .values()
            .any(|active| now.since(active.started_at) < WATCH_MS + SLICE_MS);
        // `is_reloading` holds from the agent's reload until its next `on_turn` starts the watches.
        is_watching || self.is_reloading
    }

    /// Whether the node is probably idle only briefly, as after a drain from its load balancer.
    fn expects_traffic(&self) -> bool {
        self.was_busy_before_drain || self.watches.values().any(|active| active.expects_traffic)
    }

    /// The pace for reading logs. Fast reads serve to catch a release's first errors, so they slow
    /// down once every new release has served [`AMPLE_REQUESTS`].
    pub fn pace_for_logs(&self, now: Timestamp) -> Pace {
        let has_ample_requests = self
            .watches
            .values()
            .all(|active| active.watch.requests.unwrap_or(0) >= AMPLE_REQUESTS);
        // Right after a reload, the new release has no watch yet that could count its requests.
        let may_slow_down = has_ample_requests && !self.is_reloading;
        match self.pace(now) {
            Pace::Changed if may_slow_down => Pace::Compared,
            pace => pace,
        }
    }

    /// Whether the node has had requests, errors or crashes within [`QUIET_MS`], or seems to hang.
    pub(super) fn has_recent_traffic(&self, now: Timestamp) -> bool {
        let timeline = &self.next_report.timeline;
        let on_own_clock = timeline.ending_at(timeline.until);
        let recent = on_own_clock.since(now.minus_ms(QUIET_MS));
        let has_events = recent.requests + recent.crashes + recent.lua_errors > 0;
        // A Kong that hangs ends no request, but keeps the agent waiting over half of the time.
        let is_hanging = 2 * recent.waited_ms > recent.ms;
        // During an outage of the database, the timeline has no requests, so ask `activity`, which
        // remembers when the last ones came.
        has_events || is_hanging || (self.is_database_down && self.activity.is_busy(now))
    }
}
