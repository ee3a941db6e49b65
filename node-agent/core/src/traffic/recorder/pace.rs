//! Chooses how often the agent samples Kong's traffic: most often right after a change, and least
//! often on an idle node.
//!
//! A *watch* counts the requests and errors of a new release for [`WATCH_MS`].

use kctl_shared::time::Timestamp;
use kctl_shared::timeline::SLICE_MS;
use kctl_shared::traffic::WATCH_MS;

use super::{QUIET_MS, Recorder};
use crate::gateway::Pace;

/// After this many requests, an error that a watch has not seen hits a small share of clients.
const AMPLE_REQUESTS: u64 = 5_000;

impl Recorder {
    /// Chooses how closely Kong has to be sampled now.
    pub fn pace(&self, now: Timestamp) -> Pace {
        let is_active = self.is_active(now);
        if self.was_just_changed(now) {
            return if is_active || self.expects_traffic() {
                Pace::Changed
            } else {
                Pace::ChangedIdle
            };
        }

        // During a change of other nodes, the leader may compare their traffic with this node's.
        // If it does so by route, it may wait even for a node with rare requests.
        if self.routes.is_awaited(now) {
            return Pace::Compared;
        }
        if !is_active {
            return Pace::Idle;
        }
        let is_during_change = self.has_operation || self.routes.has_watches();
        if is_during_change {
            Pace::Compared
        } else {
            Pace::Busy
        }
    }

    fn was_just_changed(&self, now: Timestamp) -> bool {
        let is_watching = self
            .watches
            .values()
            .any(|active| now.since(active.started_at) < WATCH_MS + SLICE_MS);
        is_watching || self.has_reloaded
    }

    fn expects_traffic(&self) -> bool {
        self.was_busy_before_drain || self.watches.values().any(|active| active.expects_traffic)
    }

    /// As [`Self::pace`]. Quick samples serve to catch a release's first errors, so they end early
    /// on a node with much traffic.
    pub fn pace_for_logs(&self, now: Timestamp) -> Pace {
        let has_ample_requests = self
            .watches
            .values()
            .all(|active| active.watch.requests.unwrap_or(0) >= AMPLE_REQUESTS);
        match self.pace(now) {
            // `Compared` only stands for a slower pace here.
            Pace::Changed if has_ample_requests && !self.has_reloaded => Pace::Compared,
            pace => pace,
        }
    }

    /// Whether the node has had requests, errors or crashes lately, or seems to hang.
    pub(super) fn is_active(&self, now: Timestamp) -> bool {
        let timeline = &self.draft.timeline;
        let last = timeline
            .ending_at(timeline.until)
            .since(now.minus_ms(QUIET_MS));
        let has_events = last.requests + last.crashes + last.lua_errors > 0;
        // A Kong that hangs ends no request, but keeps the agent waiting for most of the time.
        let is_hanging = 2 * last.waited_ms > last.ms;
        // During an outage of the database, the timeline has no requests.
        has_events || is_hanging || (self.lacks_database && self.activity.is_busy(now))
    }
}
