//! Tells a node with traffic from an idle one. Watching a new release's requests, which takes up
//! to [`WATCH_MS`], is useful only with traffic.
//!
//! Requests that arrive within [`BURST_MS`] count as one burst. If the last three bursts came close
//! enough together for a watch to see one, the node stays busy until its next burst is overdue. Any
//! other node is busy only right after a request.

use std::collections::VecDeque;

use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{BURST_MS, REGULAR_BURSTS, WATCH_MS};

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
        if self.begins_burst(now) {
            self.bursts.push_back(now);
        }
        if self.bursts.len() > REGULAR_BURSTS {
            self.bursts.pop_front();
        }
    }

    /// Leaves out a time in which no request could arrive, so that it does not count as silence.
    pub fn skip(&mut self, ms: u64) {
        for time in self.bursts.iter_mut().chain([&mut self.last_request]) {
            *time = time.plus_ms(ms);
        }
    }

    fn begins_burst(&self, now: Timestamp) -> bool {
        let Some(&latest) = self.bursts.back() else {
            return true;
        };
        let was_clock_set_back = now < latest;
        was_clock_set_back || now.since(latest) >= BURST_MS
    }

    /// Whether a watch that began now would probably see a request. With regular bursts, the next
    /// one is overdue after the last two pauses together, or after the length of a watch.
    pub fn is_busy(&self, now: Timestamp) -> bool {
        let (Some(first), Some(latest)) = (self.bursts.front(), self.bursts.back()) else {
            return false;
        };
        // Three bursts have two pauses between them.
        let two_pauses_ms = latest.since(*first);
        let is_regular = self.bursts.len() == REGULAR_BURSTS && two_pauses_ms <= 2 * WATCH_MS;
        if is_regular {
            now.since(*latest) <= two_pauses_ms.min(WATCH_MS)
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
        for (request_seconds, now, is_busy) in [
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
            for second in request_seconds {
                activity.record(Timestamp(second * 1000));
            }
            assert_eq!(
                activity.is_busy(Timestamp(now * 1000)),
                is_busy,
                "{request_seconds:?} {now}"
            );
        }
    }
}
