//! The periods in which the agent leaves responses out of its counts by route. Around a reload,
//! either release may have sent a response. During an outage of the database, a response says
//! nothing about a release.

use std::collections::VecDeque;

use kctl_protocol::time::Timestamp;

/// How many periods are kept. A response that is reported late seldom falls into an older one.
const MAX_PERIODS: usize = 16;

#[derive(Debug, Default)]
pub(super) struct IgnoredTimes {
    /// Each period as `(start, end)`, oldest first.
    periods: VecDeque<(Timestamp, Timestamp)>,
}

impl IgnoredTimes {
    /// Adds a period, or widens the last one if the two overlap.
    pub fn add(&mut self, start: Timestamp, end: Timestamp) {
        match self.periods.back_mut() {
            Some((last_start, last_end)) if start <= *last_end => {
                *last_start = start.min(*last_start);
                *last_end = end.max(*last_end);
            }
            _ => self.periods.push_back((start, end)),
        }
        if self.periods.len() > MAX_PERIODS {
            self.periods.pop_front();
        }
    }

    /// Extends the last period to `end`.
    pub fn extend_last(&mut self, end: Timestamp) {
        let start = self.periods.back().map_or(end, |&(start, _)| start);
        self.add(start, end);
    }

    /// Whether a response that was sent between `earliest` and `latest` may fall into a period. A
    /// response at the very start of a period still counts as before it.
    pub fn overlap(&self, earliest: Timestamp, latest: Timestamp) -> bool {
        self.periods
            .iter()
            .any(|&(start, end)| start < latest && earliest <= end)
    }
}
