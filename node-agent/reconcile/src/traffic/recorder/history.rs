//! Begins the traffic timeline with what Kong's logs have from before the agent's start, so that a
//! change right after the start has a baseline.
//!
//! The timeline has the node's counts in slices of time, without holes.
//! `push(slice, end)` appends a slice that lasts from `timeline.until` to `end`. The first slice
//! after a reload has `is_reload` set.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, Slice};

use super::TrafficRecorder;
use crate::gateway::LogHistory;

impl TrafficRecorder {
    pub(super) fn record_log_history(&mut self, history: &LogHistory, now: Timestamp) {
        let mut pending_reload = history.reloaded_at;
        let responses = history.responses.iter();
        for (second, counts) in responses.filter(|(second, _)| *second <= now) {
            // The slice lasts one second, but ends neither in the future nor before the last one.
            let timeline = &self.next_report.timeline;
            let end = second.plus_ms(1_000).min(now).max(timeline.until);
            // Skip a reload before the first slice: it has no earlier traffic to compare with.
            let due_reload = pending_reload.take_if(|at| *at < end);
            let mut follows_reload = false;
            if let Some(at) = due_reload
                && !timeline.slices.is_empty()
            {
                self.record_reload_from_log(at);
                follows_reload = true;
            }
            self.push_second(*second, end, *counts, follows_reload);
            // Such requests also count when the agent judges whether the node is busy.
            self.activity.record(end);
        }

        for (at, error) in &history.errors {
            self.record_error(error, now.min(*at));
        }
    }

    /// Fills the timeline up to the reload, so that the next slice begins with it. Also tells the
    /// counts by route, which take a period: only the moment of this reload is known.
    fn record_reload_from_log(&mut self, at: Timestamp) {
        let timeline = &mut self.next_report.timeline;
        let start = at.max(timeline.until);
        let end = start;
        timeline.push(Slice::default(), start);
        self.routes.note_reload(start, end);
    }

    /// Appends the responses of one second. An empty slice fills any silence before it. With
    /// `follows_reload`, the first slice that this appends gets `is_reload`.
    fn push_second(
        &mut self,
        start: Timestamp,
        end: Timestamp,
        counts: Counts,
        follows_reload: bool,
    ) {
        let timeline = &mut self.next_report.timeline;
        let mut slice = Slice {
            counts,
            ..Slice::default()
        };
        if start > timeline.until {
            let silence = Slice {
                is_reload: follows_reload,
                ..Slice::default()
            };
            timeline.push(silence, start);
        } else {
            slice.is_reload = follows_reload;
        }
        timeline.push(slice, end);
    }
}
