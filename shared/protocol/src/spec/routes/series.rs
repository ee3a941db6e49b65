//! Counts Kong's responses (*answers*) on one route over time.
//!
//! Most routes are idle most of the time. So a [`Series`] stores only the
//! [`Span`]s that had answers. Spans merge as they age, when they come to lie in the same *cell* of
//! a [`Grid`]. All routes of a node share one grid, so their series can be added up.
//!
//! ```text
//! cells   |               |       |   |   | | |  now
//! spans     ====   =====     ===        =    =       the first two merge
//! ```
//!
//! A *change* is a rollout whose effect on traffic is watched. It always ends a cell, so that the
//! answers before it can be compared with those after it.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::RouteCounts;
use crate::time::Timestamp;

/// Most spans of a series.
pub const MAX_SPANS: usize = 96;
/// Answers are forgotten when they are this much older than the change in progress, or than now.
const KEPT_MS: u64 = 300_000;
/// The shortest cell. The others are longer by a power of two, so that cells never overlap.
const MIN_CELL_MS: u64 = 512;
/// Below this age, a cell is at most half as long as it is old. From then on, its length may equal
/// its age.
const FINE_AGE_MS: u64 = 30_000;
/// Spans merge whenever their vector is full. If that frees fewer than `MIN_ROOM` places, the
/// vector reserves one free place for each span, but at most `MAX_ROOM`.
const MIN_ROOM: usize = 6;
const MAX_ROOM: usize = 10;

/// The answers from `first` to `last`, by the node's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub first: Timestamp,
    pub last: Timestamp,
    pub counts: RouteCounts,
}

impl Span {
    pub fn middle(&self) -> Timestamp {
        self.first.plus_ms(self.last.since(self.first) / 2)
    }

    pub(super) fn absorb(&mut self, other: &Self) {
        self.first = self.first.min(other.first);
        self.last = self.last.max(other.last);
        self.counts += other.counts;
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Series {
    /// Oldest first.
    pub spans: Vec<Span>,
}

impl Series {
    /// The spans that began up to `time`, and the later ones.
    pub fn split_at(&self, time: Timestamp) -> (&[Span], &[Span]) {
        let earlier = self.spans.partition_point(|span| span.first <= time);
        self.spans.split_at(earlier)
    }

    /// Sums the spans that began after `time`.
    pub fn since(&self, time: Timestamp) -> RouteCounts {
        self.split_at(time).1.iter().map(|span| span.counts).sum()
    }

    /// Sums the spans that lie wholly within `times`.
    pub fn between(&self, times: Range<Timestamp>) -> RouteCounts {
        let spans = self.split_at(times.start).1.iter();
        let within = spans.filter(|span| span.last <= times.end);
        within.map(|span| span.counts).sum()
    }

    /// Adds a span of any age. It merges into the span of the cell in which it ends, if that cell
    /// has one.
    pub(super) fn add(&mut self, span: Span, grid: &Grid) {
        // This shortcut saves computing the cell. It nearly always applies in a series that sums
        // thousands of routes.
        if let Some(enclosing) = self.find_span_containing(span.last) {
            enclosing.absorb(&span);
            return;
        }

        let cell_start = grid.find_cell_start(span.last);
        let index = self.count_spans_before(cell_start);
        if let Some(existing) = self.spans.get_mut(index) {
            // `existing` is the first span that ends in this cell or in a later one. If it began
            // before `span` ended, it touches this cell. Otherwise it must end in this cell.
            let shares_cell =
                existing.first <= span.last || grid.find_cell_start(existing.last) == cell_start;
            if shares_cell {
                existing.absorb(&span);
                return;
            }
        }

        self.spans.insert(index, span);
        if self.spans.len() == self.spans.capacity() {
            self.make_room(grid);
        }
    }

    fn find_span_containing(&mut self, time: Timestamp) -> Option<&mut Span> {
        let index = self.count_spans_before(time);
        self.spans.get_mut(index).filter(|span| span.first <= time)
    }

    fn make_room(&mut self, grid: &Grid) {
        self.merge_aged_spans(grid);
        // Without spare room, nearly every new span would cause another merge and reallocation.
        let room = self.spans.capacity() - self.spans.len();
        if room < MIN_ROOM {
            self.spans.reserve_exact(self.spans.len().min(MAX_ROOM));
        }
    }

    /// Counts the spans that ended before `time`.
    fn count_spans_before(&self, time: Timestamp) -> usize {
        // Search from the end, because `time` is usually recent. With thousands of routes, each
        // step of a binary search would miss the processor's cache.
        let latest = self.spans.iter().rposition(|span| span.last < time);
        latest.map_or(0, |index| index + 1)
    }

    /// Merges the spans that now share a cell, and drops those that are too old or too many.
    pub(super) fn merge_aged_spans(&mut self, grid: &Grid) {
        // `dedup_by` passes the later span first, and drops it if the closure returns true.
        self.spans.dedup_by(|newer, older| {
            let is_same_cell = older.first >= grid.find_cell_start(newer.last);
            if is_same_cell {
                older.absorb(newer);
            }
            is_same_cell
        });
        let kept_from = grid.watched_since.unwrap_or(grid.now).minus_ms(KEPT_MS);
        let expired = self.spans.partition_point(|span| span.last < kept_from);
        let excess = self.spans.len().saturating_sub(MAX_SPANS);
        self.spans.drain(..expired.max(excess));
    }
}

/// Divides the past into cells that grow with their age.
#[derive(Debug, Default)]
pub(super) struct Grid {
    pub now: Timestamp,
    /// When recent changes happened, oldest first. Each one ends a cell.
    pub changes: Vec<Timestamp>,
    /// When the oldest change in progress began.
    pub watched_since: Option<Timestamp>,
}

impl Grid {
    /// Returns the start of the cell that contains `time`.
    fn find_cell_start(&self, time: Timestamp) -> Timestamp {
        let earlier_count = self.changes.partition_point(|change| *change < time);
        let (earlier_changes, later_changes) = self.changes.split_at(earlier_count);

        let length_ms = cell_length_ms(self.age_ms(time, later_changes.first().copied()));
        let aligned_start = Timestamp(time.0 - time.0 % length_ms);
        // A cell never reaches back across a change.
        match earlier_changes.last() {
            Some(previous_change) => aligned_start.max(previous_change.plus_ms(1)),
            None => aligned_start,
        }
    }

    /// How long `time` lies before now or, while `next_change` is in progress, before that change.
    /// So the cells before a change stay short, and show which errors had already begun.
    fn age_ms(&self, time: Timestamp, next_change: Option<Timestamp>) -> u64 {
        match next_change {
            Some(change) if self.is_in_progress(change) => change.since(time),
            _ => self.now.since(time),
        }
    }

    fn is_in_progress(&self, change: Timestamp) -> bool {
        self.watched_since.is_some_and(|start| change >= start)
    }
}

/// The length of a cell of this age, rounded down to a power of two.
fn cell_length_ms(age_ms: u64) -> u64 {
    let max_ms = if age_ms < FINE_AGE_MS {
        age_ms / 2
    } else {
        age_ms
    };
    1 << max_ms.max(MIN_CELL_MS).ilog2()
}
