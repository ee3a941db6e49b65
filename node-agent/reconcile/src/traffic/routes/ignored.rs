//! The periods in which the agent leaves responses out of its counts by route. Around a reload,
//! either release may have sent a response. During an outage of the database, a response says
//! nothing about a release.

use std::collections::VecDeque;
use std::ops::Range;

use kctl_protocol::time::Timestamp;

/// How many periods are kept. A response that is reported late seldom falls into an older one.
const MAX_PERIODS: usize = 16;

/// Oldest first. Unlike a usual range, a period excludes its `start` and includes its `end`.
#[derive(Debug, Default)]
pub(super) struct IgnoredTimes {
    periods: VecDeque<Range<Timestamp>>,
}

impl IgnoredTimes {
    /// Adds a period, or widens the last one if the two overlap.
    pub fn add(&mut self, start: Timestamp, end: Timestamp) {
        match self.periods.back_mut() {
            Some(last) if start <= last.end => *last = last.start.min(start)..last.end.max(end),
            _ => self.periods.push_back(start..end),
        }
        if self.periods.len() > MAX_PERIODS {
            self.periods.pop_front();
        }
    }

    /// Extends the last period to `end`.
    pub fn extend_last(&mut self, end: Timestamp) {
        let start = self.periods.back().map_or(end, |last| last.start);
        self.add(start, end);
    }

    /// Whether one of the periods begins before `latest`, and ends no sooner than `earliest`.
    pub fn overlap(&self, earliest: Timestamp, latest: Timestamp) -> bool {
        let mut periods = self.periods.iter();
        periods.any(|period| period.start < latest && earliest <= period.end)
    }
}
