//! The times whose responses count for no route. Around a reload, either release may have sent
//! them. During an outage of the database, they say nothing about a release.

use std::collections::VecDeque;
use std::ops::Range;

use kctl_protocol::time::Timestamp;

/// A response is seldom reported later than this many reloads and outages.
const MAX_TIMES: usize = 16;

/// Oldest first. Each time begins after its `start`, and includes its `end`.
#[derive(Debug, Default)]
pub(super) struct IgnoredTimes(VecDeque<Range<Timestamp>>);

impl IgnoredTimes {
    /// Adds a time, or widens the last one if the two overlap.
    pub fn add(&mut self, start: Timestamp, end: Timestamp) {
        match self.0.back_mut() {
            Some(last) if start <= last.end => *last = last.start.min(start)..last.end.max(end),
            _ => self.0.push_back(start..end),
        }
        if self.0.len() > MAX_TIMES {
            self.0.pop_front();
        }
    }

    pub fn extend_last(&mut self, end: Timestamp) {
        self.add(self.0.back().map_or(end, |last| last.start), end);
    }

    /// Whether one of the times begins before `latest`, and ends no sooner than `earliest`.
    pub fn overlap(&self, earliest: Timestamp, latest: Timestamp) -> bool {
        self.0
            .iter()
            .any(|time| time.start < latest && earliest <= time.end)
    }
}
