//! Looks for a memory leak of Kong's workers in a node's [`History`], a sequence of time slices.
//!
//! Growth counts as a leak if it is large, steady, and more than the warm-up after a reload.

use std::ops::Range;

use super::History;
use crate::time::Timestamp;

/// Workers that grow by less than these bytes, or by less than a quarter, are only warming up.
const MIN_GROWTH_BYTES: u64 = 64 << 20;
/// Memory is compared over these milliseconds, and over the whole time since the last reload.
const GROWTH_WINDOWS_MS: [u64; 3] = [60_000, 600_000, u64::MAX];

/// Memory of workers that keeps growing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryGrowth {
    /// In bytes.
    pub from: u64,
    pub to: u64,
    pub ms: u64,
}

impl History<'_> {
    /// Looks for a memory leak in the nginx workers that serve requests now. Returns their growth
    /// in the shortest of [`GROWTH_WINDOWS_MS`] that shows one. Growth before `since` has another
    /// cause, and does not count.
    pub fn find_memory_growth(self, since: Timestamp) -> Option<MemoryGrowth> {
        let oldest_sample = self.memory_samples().last().map(|(span, _)| span.start);
        let latest_reload = self.reloads().next();
        let workers_started = latest_reload.or(oldest_sample)?;
        GROWTH_WINDOWS_MS
            .into_iter()
            .map(|window_ms| window_ms.min(self.until.since(since)))
            .find_map(|window_ms| self.growth_within(window_ms, workers_started))
    }

    /// Returns the growth in the last `window_ms`, if it is large, steady, and more than a warm-up.
    fn growth_within(self, window_ms: u64, workers_started: Timestamp) -> Option<MemoryGrowth> {
        let ms = self.until.since(workers_started).min(window_ms);
        let third_ms = ms / 3;
        let from = self.memory_ago(3 * third_ms, workers_started)?;
        let after_one_third = self.memory_ago(2 * third_ms, workers_started)?;
        let after_two_thirds = self.memory_ago(third_ms, workers_started)?;
        let to = self.memory_ago(0, workers_started)?;

        let increase = to.saturating_sub(from);
        let is_large = increase >= MIN_GROWTH_BYTES.max(from / 4);

        // A leak rises in every third of the window, whereas a cache levels off once it is full.
        // Each third must add more than an eighth of the whole increase.
        let min_step = increase / 8;
        let is_steady = after_one_third > from + min_step
            && after_two_thirds > after_one_third + min_step
            && to > after_two_thirds + min_step;

        // After a reload, new workers normally grow to the size of the former ones. Growth counts
        // only if they clearly exceed that size, or have gained more than that size.
        let former_memory = self.memory_before(workers_started).unwrap_or(0);
        let is_beyond_warm_up =
            to > former_memory + MIN_GROWTH_BYTES / 2 || increase > former_memory;

        (is_large && is_steady && is_beyond_warm_up).then_some(MemoryGrowth { from, to, ms })
    }

    /// The last memory sample up to `time`.
    fn memory_before(self, time: Timestamp) -> Option<u64> {
        self.memory_samples()
            .find(|(span, _)| span.end <= time)
            .map(|(_, memory)| memory)
    }

    /// The oldest memory sample of the serving workers that is at most `ms` old.
    fn memory_ago(self, ms: u64, workers_started: Timestamp) -> Option<u64> {
        let time = self.until.minus_ms(ms);
        self.memory_samples()
            .take_while(|(span, _)| span.end >= time && span.start >= workers_started)
            .last()
            .map(|(_, memory)| memory)
    }

    /// The times and bytes of the slices that measured memory, newest first.
    fn memory_samples(self) -> impl Iterator<Item = (Range<Timestamp>, u64)> {
        self.spans()
            .map(|(span, slice)| (span, slice.memory))
            .filter(|(_, memory)| *memory > 0)
    }
}

#[cfg(test)]
mod tests {
    use crate::time::Timestamp;
    use crate::timeline::{Slice, Timeline};

    const MIB: u64 = 1 << 20;

    /// The memory of a node's workers around one reload.
    struct MemoryCurve {
        mib_before_reload: u64,
        seconds_since_reload: u64,
        mib_at_second: fn(u64) -> u64,
    }

    impl MemoryCurve {
        /// Samples the curve twice a second, and looks for growth in the resulting timeline.
        fn counts_as_growth(&self) -> bool {
            let mut timeline = Timeline::default();
            let before_reload = Slice {
                memory: self.mib_before_reload * MIB,
                ..Slice::default()
            };
            timeline.push(before_reload, Timestamp(0));
            for half_second in 1..=2 * self.seconds_since_reload {
                let slice = Slice {
                    memory: (self.mib_at_second)(half_second / 2) * MIB,
                    is_reload: half_second == 1,
                    ..Slice::default()
                };
                timeline.push(slice, Timestamp(half_second * 500));
            }
            let history = timeline.ending_at(timeline.until);
            history.find_memory_growth(Timestamp(0)).is_some()
        }
    }

    #[test]
    fn only_memory_that_keeps_rising_counts_as_growth() {
        let fast_leak = MemoryCurve {
            mib_before_reload: 70,
            seconds_since_reload: 5,
            mib_at_second: |second| 60 + 20 * second,
        };
        assert!(fast_leak.counts_as_growth());

        let slow_leak = MemoryCurve {
            mib_before_reload: 70,
            seconds_since_reload: 3_000,
            mib_at_second: |second| 60 + second / 20,
        };
        assert!(slow_leak.counts_as_growth());

        let leak_in_last_minute = MemoryCurve {
            mib_before_reload: 70,
            seconds_since_reload: 900,
            mib_at_second: |second| 70 + 3 * second.saturating_sub(840),
        };
        assert!(leak_in_last_minute.counts_as_growth());

        // The memory stops rising after 8 seconds.
        let filled_cache = MemoryCurve {
            mib_before_reload: 70,
            seconds_since_reload: 60,
            mib_at_second: |second| 60 + 20 * second.min(8),
        };
        assert!(!filled_cache.counts_as_growth());

        // The new workers reach 160 MiB, which is less than the former ones had.
        let warm_up = MemoryCurve {
            mib_before_reload: 200,
            ..fast_leak
        };
        assert!(!warm_up.counts_as_growth());

        // The memory falls back every 30 seconds.
        let collected_garbage = MemoryCurve {
            mib_before_reload: 70,
            seconds_since_reload: 100,
            mib_at_second: |second| 60 + second % 30 * 2,
        };
        assert!(!collected_garbage.counts_as_growth());
    }
}
