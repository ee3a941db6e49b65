//! A node's request and error counts over time. The leader reads them to decide whether a change
//! harms clients, by comparing them with the traffic before the change.
//!
//! The agent appends samples to a [`Timeline`], a sequence of [`Slice`]s without gaps. Slices are
//! merged as they age, so a day fits in a few kilobytes. The last seconds keep their full
//! resolution, as do the seconds before the last reload. A recent reload always begins a slice.
//!
//! A slice stores only its length. Readers query a [`History`], which puts the slices on the
//! reader's own clock.

mod memory;

use std::iter::Sum;
use std::ops::{AddAssign, Range};

use serde::{Deserialize, Serialize};

pub use self::memory::MemoryGrowth;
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
        // A reload older than the last `EXACT_RELOADS` moves to the start of the merged slice.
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

    /// Walks from the newest slice to the oldest, and merges each into the one before it if their
    /// age allows that.
    fn merge_aged_slices(&mut self) {
        let mut walk = MergeWalk::default();
        for index in (1..self.slices.len()).rev() {
            let newer = self.slices[index];
            let older = &mut self.slices[index - 1];
            if walk.may_merge(older, &newer) {
                older.absorb(newer);
                self.slices.remove(index);
            } else {
                walk.step_over(&newer);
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

/// How far a walk from the newest slice into the past has come.
#[derive(Default)]
struct MergeWalk {
    /// How long ago the current slice ended.
    age_ms: u64,
    reloads_passed: usize,
    /// How long ago the latest reload happened, once the walk has passed it.
    latest_reload_age_ms: Option<u64>,
}

impl MergeWalk {
    fn may_merge(&self, older: &Slice, newer: &Slice) -> bool {
        // Merging would lose the time of the reload between the two.
        if newer.is_reload && self.reloads_passed < EXACT_RELOADS {
            return false;
        }
        older.counts.ms + newer.counts.ms <= self.max_slice_ms()
    }

    fn max_slice_ms(&self) -> u64 {
        match self.latest_reload_age_ms {
            // The seconds just before that reload stay exact, to show which errors had begun.
            Some(reload_age_ms) if self.age_ms < reload_age_ms + JUST_BEFORE_MS => SLICE_MS,
            _ => SLICE_MS.max(self.age_ms / AGE_PER_LENGTH),
        }
    }

    fn step_over(&mut self, slice: &Slice) {
        self.age_ms += slice.counts.ms;
        if slice.is_reload {
            self.reloads_passed += 1;
            self.latest_reload_age_ms.get_or_insert(self.age_ms);
        }
    }
}

/// A timeline on the clock of its reader.
#[derive(Clone, Copy, Debug)]
pub struct History<'a> {
    slices: &'a [Slice],
    pub until: Timestamp,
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

    /// The slices whose middle lies in `times` or exactly at its end, newest first.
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

    /// Whether new workers took over during the slice that includes `at`.
    pub fn has_reload_around(self, at: Timestamp) -> bool {
        self.spans()
            .any(|(span, slice)| slice.is_reload && span.contains(&at))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
}
