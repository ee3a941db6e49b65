//! A node's request and error counts over time. Every verdict on traffic is based on them.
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
/// So many of the latest reloads keep their exact time.
const EXACT_RELOADS: usize = 6;
/// The last part of a node's baseline, in milliseconds before a change. Trouble that began in
/// this time is not blamed on the change.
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

    /// Counts answers by the first digit of their status.
    pub fn add_answers(&mut self, class: u8, count: u64) {
        let counter = match class {
            b'1'..=b'3' => &mut self.successes,
            b'4' => &mut self.client_errors,
            b'5' => &mut self.server_errors,
            _ => return,
        };
        *counter = counter.saturating_add(count);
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
        let mut age_ms = 0;
        let mut reloads_seen = 0;
        // Slices younger than this keep their full resolution.
        let mut full_resolution_age_ms = 0;

        for index in (1..self.slices.len()).rev() {
            let newer = self.slices[index];
            reloads_seen += usize::from(newer.is_reload);
            let begins_recent_reload = newer.is_reload && reloads_seen <= EXACT_RELOADS;
            let merged_ms = self.slices[index - 1].counts.ms + newer.counts.ms;
            let max_ms = if age_ms < full_resolution_age_ms {
                SLICE_MS
            } else {
                SLICE_MS.max(age_ms / AGE_PER_LENGTH)
            };

            if merged_ms <= max_ms && !begins_recent_reload {
                self.slices.remove(index);
                self.slices[index - 1].absorb(newer);
            } else {
                age_ms += newer.counts.ms;
                // The seconds before the latest reload are the end of its baseline.
                if newer.is_reload && reloads_seen == 1 {
                    full_resolution_age_ms = age_ms + JUST_BEFORE_MS;
                }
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
            let overlap_ms = span.end.min(times.end).since(span.start.max(times.start));
            // Zipping the counts with themselves scales each of them.
            slice.counts.zip(slice.counts, |count, _| {
                count
                    .saturating_mul(overlap_ms)
                    .div_ceil(slice.counts.ms.max(1))
            })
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

    /// How the memory of the serving workers has grown, if it rose in each third of a window and
    /// still does.
    pub fn find_memory_growth(self) -> Option<MemoryGrowth> {
        let oldest_sample = self.memory_samples().last().map(|(span, _)| span.start);
        let workers_started = self.reloads().next().or(oldest_sample)?;
        GROWTH_WINDOWS_MS
            .into_iter()
            .find_map(|window_ms| self.growth_within(window_ms, workers_started))
    }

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
        let is_steady = [from, after_one_third, after_two_thirds, to]
            .windows(2)
            .all(|pair| pair[1] > pair[0] + min_step);

        // New workers first grow to the size of the former ones.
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

    #[test]
    fn only_memory_that_keeps_rising_counts_as_growth() {
        let leak: fn(u64) -> u64 = |second| 60 + 20 * second;
        // Each case: the memory before a reload, the seconds since, the memory at each of these
        // seconds, and whether that counts as growth.
        for (what, former_mebibytes, seconds, mebibytes, grows) in [
            ("a leak", 70, 5, leak, true),
            ("a slow leak", 70, 3_000, |second| 60 + second / 20, true),
            (
                "a leak that begins late",
                70,
                900,
                |second| 70 + 3 * second.saturating_sub(840),
                true,
            ),
            (
                "a cache that has filled",
                70,
                60,
                |second| 60 + 20 * second.min(8),
                false,
            ),
            ("a warm-up to the former size", 200, 5, leak, false),
            (
                "garbage that is collected",
                70,
                100,
                |second| 60 + second % 30 * 2,
                false,
            ),
        ] {
            let mut timeline = Timeline::default();
            timeline.push(
                Slice {
                    memory: former_mebibytes * MIB,
                    ..Slice::default()
                },
                Timestamp(0),
            );
            for half_second in 1..=2 * seconds {
                let slice = Slice {
                    memory: mebibytes(half_second / 2) * MIB,
                    is_reload: half_second == 1,
                    ..Slice::default()
                };
                timeline.push(slice, Timestamp(half_second * 500));
            }
            assert_eq!(
                timeline
                    .ending_at(timeline.until)
                    .find_memory_growth()
                    .is_some(),
                grows,
                "{what}"
            );
        }
    }
}
