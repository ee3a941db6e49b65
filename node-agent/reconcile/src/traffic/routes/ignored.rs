//! The times whose responses count for no route. Around a reload, either release may have sent
//! them. During an outage of the database, they say nothing about a release.

use std::collections::VecDeque;
use std::ops::Range;

use kctl_protocol::time::Timestamp;

/// A response is seldom reported later than this many reloads and outages.
const MAX_TIMES: usize = 16;

/// Oldest first. Unlike a usual range, a time excludes its `start` and includes its `end`.
#[derive(Debug, Default)]
pub(super) struct IgnoredTimes {
    times: VecDeque<Range<Timestamp>>,
}

impl IgnoredTimes {
    /// Adds a time, or widens the last one if the two overlap.
    pub fn add(&mut self, start: Timestamp, end: Timestamp) {
        match self.times.back_mut() {
            Some(last) if start <= last.end => *last = last.start.min(start)..last.end.max(end),
            _ => self.times.push_back(start..end),
        }
        if self.times.len() > MAX_TIMES {
            self.times.pop_front();
        }
    }

    /// Lets the last time go on until `end`.
    pub fn extend_last(&mut self, end: Timestamp) {
        let start = self.times.back().map_or(end, |last| last.start);
        self.add(start, end);
    }

    /// Whether one of the times begins before `latest`, and ends no sooner than `earliest`.
    pub fn overlap(&self, earliest: Timestamp, latest: Timestamp) -> bool {
        let mut times = self.times.iter();
        times.any(|time| time.start < latest && earliest <= time.end)
    }
}
