//! Counts Kong's responses on one route over time.
//!
//! Most routes are idle most of the time. So a [`SpanSeries`] stores only the [`Span`]s of time
//! that had responses.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::RouteCounts;
use crate::time::Timestamp;

/// Most spans of a series.
pub const MAX_SPANS: usize = 96;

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
pub struct SpanSeries {
    /// Oldest first.
    pub spans: Vec<Span>,
}

impl SpanSeries {
    /// The spans that began up to `time`, and the later ones.
    pub fn split_at(&self, time: Timestamp) -> (&[Span], &[Span]) {
        let earlier = self.spans.partition_point(|span| span.first <= time);
        self.spans.split_at(earlier)
    }

    /// Sums the spans that began after `time`.
    pub fn since(&self, time: Timestamp) -> RouteCounts {
        self.split_at(time).1.iter().map(|span| span.counts).sum()
    }

    /// Sums the spans that begin after `times.start`, and end no later than `times.end`.
    pub fn between(&self, times: Range<Timestamp>) -> RouteCounts {
        let spans = self.split_at(times.start).1.iter();
        let within = spans.filter(|span| span.last <= times.end);
        within.map(|span| span.counts).sum()
    }
}
