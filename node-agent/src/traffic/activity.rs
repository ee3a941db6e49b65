//! Tells a node with traffic from an idle one, by the rhythm of its last requests.
#![deny(clippy::disallowed_methods)]

use std::collections::VecDeque;

use kctl_shared::time::Timestamp;
use kctl_shared::traffic::WATCH_MS;

/// Requests closer together than this count as one burst.
const BURST_MS: u64 = 900;
/// Bursts that make a rhythm. Fewer are a person who tries something.
const BURSTS: usize = 3;

#[derive(Debug, Default)]
pub struct Activity {
    /// When the latest bursts began, oldest first.
    bursts: VecDeque<Timestamp>,
    last_request: Timestamp,
}

impl Activity {
    /// Requests have arrived since the last sample.
    pub fn record(&mut self, now: Timestamp) {
        self.last_request = now;
        if self
            .bursts
            .back()
            .is_none_or(|latest| now < *latest || now.since(*latest) >= BURST_MS)
        {
            self.bursts.push_back(now);
        }
        if self.bursts.len() > BURSTS {
            self.bursts.pop_front();
        }
    }

    /// Whether a watch would probably see a request: the silence is shorter than the last two pauses together.
    pub fn is_busy(&self, now: Timestamp) -> bool {
        let (Some(first), Some(latest)) = (self.bursts.front(), self.bursts.back()) else {
            return false;
        };
        let pauses = latest.since(*first);
        let has_rhythm = self.bursts.len() == BURSTS && pauses <= 2 * WATCH_MS;
        if has_rhythm {
            now.since(*latest) <= pauses.min(WATCH_MS)
        } else {
            now.since(self.last_request) <= BURST_MS
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_that_has_just_begun_keeps_a_node_busy_between_samples() {
        let mut activity = Activity::default();
        for sample in [1_000, 1_800] {
            activity.record(Timestamp(sample));
        }
        assert!(activity.is_busy(Timestamp(2_000)));
    }

    #[test]
    fn a_node_is_busy_until_its_next_request_is_overdue() {
        for (seconds, now, busy) in [
            (&[][..], 5, false),
            (&[5], 5, true),
            (&[5], 6, false),
            (&[1, 2, 3, 4], 6, true),
            (&[1, 2, 3, 4], 7, false),
            (&[0, 6, 12], 19, true),
            (&[0, 6, 12], 23, false),
            (&[0, 60, 120], 122, false),
        ] {
            let mut activity = Activity::default();
            seconds
                .iter()
                .for_each(|second| activity.record(Timestamp(second * 1000)));
            assert_eq!(
                activity.is_busy(Timestamp(now * 1000)),
                busy,
                "{seconds:?} {now}"
            );
        }
    }
}
