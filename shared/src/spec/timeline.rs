//! A node's request and error counts over time. The leader reads them to decide whether a change
//! harms clients, by comparing them with the *baseline*, the traffic before the change.
//!
//! The agent appends samples to a [`Timeline`], a sequence of [`Slice`]s without gaps. Slices are
//! merged as they age, so a day fits in a few kilobytes. The last seconds keep their full
//! resolution, as do the seconds before the last reload. A reload always begins a slice.
//!
//! A slice stores only its length. Readers query a [`History`], which puts the slices on the
//! reader's own clock.

use std::iter::Sum;
use std::ops::{AddAssign, Range};

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The length of the newest slices, in milliseconds.
pub const SLICE_MS: u64 = 500;
/// An older slice may be as long as its age divided by this.
const AGE_PER_LENGTH: u64 = 3;
/// Most slices of a timeline.
pub const MAX_SLICES: usize = 64;
/// The number of recent reloads across which slices are never merged, so their times stay exact.
const EXACT_RELOADS: usize = 6;
/// The length of the period just before a change, in milliseconds. Errors that had already begun in
/// this period are not blamed on the change.
pub const JUST_BEFORE_MS: u64 = 3_000;

/// Workers that grow by less than these bytes, or by less than a quarter, are only warming up.
const MIN_GROWTH_BYTES: u64 = 64 << 20;
/// Memory is compared over these milliseconds, and over the whole time since the last reload.
const GROWTH_WINDOWS_MS: [u64; 3] = [60_000, 600_000, u64::MAX];

/// What happened in a stretch of time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// The length of the stretch.
    pub ms: u64,
    /// Requests that have ended, whether their status is known or not.
    pub requests: u64,
    /// Answers with a status below 400.
    pub successes: u64,
    pub client_errors: u64,
    pub server_errors: u64,
    /// Those of `server_errors` that Kong's logs put down to an upstream.
    pub upstream_errors: u64,
    /// Uncaught Lua errors of all plugins.
    pub lua_errors: u64,
    /// Workers that ended abnormally.
    pub crashes: u64,
    /// How often the agent read the number of requests in flight from Kong.
    pub readings: u64,
    /// The sum of these readings.
    pub in_flight: u64,
    /// For how long the agent waited for these readings. A request waits as long for a worker.
    pub waited_ms: u64,
    /// The part of `ms` in which Kong lacked its database. Only crashes are counted then.
    #[serde(default)]
    pub outage_ms: u64,
}

impl Counts {
    /// Requests whose status is known.
    pub fn answers(&self) -> u64 {
        self.successes
            .saturating_add(self.client_errors)
            .saturating_add(self.server_errors)
    }

    /// Counts answers by `class`, the first digit of their status as an ASCII character.
    pub fn add_answers(&mut self, class: u8, count: u64) {
        let counter = match class {
            b'1'..=b'3' => &mut self.successes,
            b'4' => &mut self.client_errors,
            b'5' => &mut self.server_errors,
            _ => return,
        };
        *counter = counter.saturating_add(count);
    }

    /// Scales every count, rounding up, as if the stretch had lasted `ms` at the same rates.
    fn scale_to(self, ms: u64) -> Self {
        let whole_ms = self.ms.max(1);
        // Zipping with itself serves as a `map` over all counts.
        self.zip(self, |count, _| count.saturating_mul(ms).div_ceil(whole_ms))
    }

    /// Combines each count with the same count of `other`.
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            ms: combine(self.ms, other.ms),
            requests: combine(self.requests, other.requests),
            successes: combine(self.successes, other.successes),
            client_errors: combine(self.client_errors, other.client_errors),
            server_errors: combine(self.server_errors, other.server_errors),
            upstream_errors: combine(self.upstream_errors, other.upstream_errors),
            lua_errors: combine(self.lua_errors, other.lua_errors),
            crashes: combine(self.crashes, other.crashes),
            readings: combine(self.readings, other.readings),
            in_flight: combine(self.in_flight, other.in_flight),
            waited_ms: combine(self.waited_ms, other.waited_ms),
            outage_ms: combine(self.outage_ms, other.outage_ms),
        }
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, more: Self) {
        *self = self.zip(more, u64::saturating_add);
    }
}

impl Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, more| {
            sum.zip(more, u64::saturating_add)
        })
    }
}

/// One interval of a timeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub counts: Counts,
    /// The lowest reading of requests in flight.
    pub least_in_flight: Option<u64>,
    /// Bytes of private memory of the serving workers, at the end.
    pub memory: u64,
    /// New workers took over at its beginning.
    pub is_reload: bool,
    /// Workers of an earlier configuration still had connections at its end.
    pub has_old_workers: bool,
}

impl Slice {
    /// Merges the following slice into this one.
    fn absorb(&mut self, next: Self) {
        self.counts += next.counts;
        self.least_in_flight = self
            .least_in_flight
            .into_iter()
            .chain(next.least_in_flight)
            .min();
        self.is_reload |= next.is_reload;
        self.memory = next.memory;
        self.has_old_workers = next.has_old_workers;
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// The end of the last slice, by the node's clock.
    pub until: Timestamp,
    /// Oldest first.
    pub slices: Vec<Slice>,
}

impl Timeline {
    /// Appends what happened from the end of the timeline until `now`. It starts over if the clock
    /// was set back.
    pub fn push(&mut self, mut slice: Slice, now: Timestamp) {
        if now < self.until {
            self.slices.clear();
        }
        // The first slice has no known start, so it gets no length.
        slice.counts.ms = if self.slices.is_empty() {
            0
        } else {
            now.since(self.until)
        };
        slice.counts.outage_ms = slice.counts.outage_ms.min(slice.counts.ms);
        self.slices.push(slice);
        self.until = now;

        self.merge_aged_slices();
        let excess = self.slices.len().saturating_sub(MAX_SLICES);
        self.slices.drain(..excess);
    }

    /// Walks from the newest slice to the oldest, and merges neighbours that are short for their
    /// age.
    fn merge_aged_slices(&mut self) {
        // How long ago the slice `newer` ended.
        let mut age_ms = 0;
        let mut reloads_seen = 0;
        // Slices younger than this keep their full resolution.
        let mut full_resolution_age_ms = 0;

        for index in (1..self.slices.len()).rev() {
            let newer = self.slices[index];
            reloads_seen += usize::from(newer.is_reload);
            let begins_recent_reload = newer.is_reload && reloads_seen <= EXACT_RELOADS;
            let merged_ms = self.slices[index - 1].counts.ms + newer.counts.ms;
            let max_ms = max_slice_ms(age_ms, full_resolution_age_ms);
            if merged_ms <= max_ms && !begins_recent_reload {
                // The merged slice is the next `newer`, and still ends at `age_ms`.
                self.slices.remove(index);
                self.slices[index - 1].absorb(newer);
                continue;
            }

            age_ms += newer.counts.ms;
            let begins_latest_reload = newer.is_reload && reloads_seen == 1;
            if begins_latest_reload {
                // Keep the seconds before it exact, to show which errors had already begun.
                full_resolution_age_ms = age_ms + JUST_BEFORE_MS;
            }
        }
    }

    /// Puts the timeline on a clock by which its last slice ended at `until`.
    pub fn ending_at(&self, until: Timestamp) -> History<'_> {
        History {
            slices: &self.slices,
            until,
        }
    }
}

/// How long a slice that ended `age_ms` ago may become by merging.
fn max_slice_ms(age_ms: u64, full_resolution_age_ms: u64) -> u64 {
    if age_ms < full_resolution_age_ms {
        SLICE_MS
    } else {
        SLICE_MS.max(age_ms / AGE_PER_LENGTH)
    }
}

/// A timeline on the clock of its reader.
#[derive(Clone, Copy, Debug)]
pub struct History<'a> {
    slices: &'a [Slice],
    pub until: Timestamp,
}

/// Memory of workers that keeps growing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryGrowth {
    /// In bytes.
    pub from: u64,
    pub to: u64,
    pub ms: u64,
}

impl<'a> History<'a> {
    /// The slices with their times, newest first.
    pub fn spans(self) -> impl Iterator<Item = (Range<Timestamp>, &'a Slice)> {
        self.slices.iter().rev().scan(self.until, |end, slice| {
            let start = end.minus_ms(slice.counts.ms);
            let span = start..*end;
            *end = start;
            Some((span, slice))
        })
    }

    /// The slices whose middle lies in `times`, newest first.
    pub fn within(self, times: Range<Timestamp>) -> impl Iterator<Item = &'a Slice> {
        self.spans()
            .map(|(span, slice)| (span.start.plus_ms(slice.counts.ms / 2), slice))
            .skip_while(move |(middle, _)| *middle > times.end)
            .take_while(move |(middle, _)| *middle >= times.start)
            .map(|(_, slice)| slice)
    }

    /// Sums the slices whose middle lies in `times`.
    pub fn between(self, times: Range<Timestamp>) -> Counts {
        self.within(times).map(|slice| slice.counts).sum()
    }

    /// Like [`Self::between`], but a slice counts with the part of it that lies in `times`.
    pub fn prorated_between(self, times: Range<Timestamp>) -> Counts {
        let prorate = |(span, slice): (Range<Timestamp>, &Slice)| {
            let overlap_start = span.start.max(times.start);
            let overlap_end = span.end.min(times.end);
            slice.counts.scale_to(overlap_end.since(overlap_start))
        };
        self.spans()
            .take_while(|(span, _)| span.end > times.start)
            .map(prorate)
            .sum()
    }

    pub fn since(self, from: Timestamp) -> Counts {
        self.between(from..self.until)
    }

    pub fn last(self, ms: u64) -> Counts {
        self.since(self.until.minus_ms(ms))
    }

    /// Without the slices that end after `end`.
    #[must_use]
    pub fn up_to(self, end: Timestamp) -> Self {
        let mut history = self;
        for (span, _) in self.spans().take_while(|(span, _)| span.end > end) {
            history.slices = &history.slices[..history.slices.len() - 1];
            history.until = span.start;
        }
        history
    }

    /// When new workers took over, newest first.
    pub fn reloads(self) -> impl Iterator<Item = Timestamp> {
        self.spans()
            .filter(|(_, slice)| slice.is_reload)
            .map(|(span, _)| span.start)
    }

    /// Looks for a memory leak in the nginx workers that serve requests now. Returns their growth
    /// in the shortest of [`GROWTH_WINDOWS_MS`] that shows one.
    pub fn find_memory_growth(self) -> Option<MemoryGrowth> {
        let oldest_sample = self.memory_samples().last().map(|(span, _)| span.start);
        let workers_started = self.reloads().next().or(oldest_sample)?;
        GROWTH_WINDOWS_MS
            .into_iter()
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
        let min_step = increase / 8;
        let is_steady = after_one_third > from + min_step
            && after_two_thirds > after_one_third + min_step
            && to > after_two_thirds + min_step;

        // After a reload, new workers normally grow to the size of the former ones. Growth counts
        // only if they clearly exceed that size, or have gained more than that size.
        let former_memory = self
            .memory_samples()
            .find(|(span, _)| span.end <= workers_started)
            .map_or(0, |(_, memory)| memory);
        let is_beyond_warm_up =
            to > former_memory + MIN_GROWTH_BYTES / 2 || increase > former_memory;

        (is_large && is_steady && is_beyond_warm_up).then_some(MemoryGrowth { from, to, ms })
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
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    proptest! {
        #[test]
        fn merging_loses_no_count_and_keeps_the_last_reload_exact(
            // Each sample is (milliseconds, requests, is_reload).
            samples in prop::collection::vec(
                (1..3_000_u64, 0..500_u64, prop::bool::weighted(0.02)),
                1..1_500,
            ),
        ) {
            let mut timeline = Timeline::default();
            let mut now = Timestamp(1_000);
            timeline.push(Slice::default(), now);
            let mut total_requests = 0;
            let mut last_reload = None;
            let mut requests_before_reload = 0;
            for (ms, requests, is_reload) in samples {
                if is_reload {
                    last_reload = Some(now);
                    requests_before_reload = total_requests;
                }
                total_requests += requests;
                now = now.plus_ms(ms);
                let counts = Counts { requests, ..Counts::default() };
                timeline.push(Slice { counts, is_reload, ..Slice::default() }, now);
            }

            let history = timeline.ending_at(now);
            prop_assert_eq!(history.since(Timestamp(0)).requests, total_requests);
            prop_assert_eq!(history.reloads().next(), last_reload);
            if let Some(reload) = last_reload {
                let before_reload = history.up_to(reload).since(Timestamp(0));
                prop_assert_eq!(before_reload.requests, requests_before_reload);
            }
        }
    }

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
            history.find_memory_growth().is_some()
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
