//! Records a [`SpanSeries`] in bounded memory, by merging its spans as they age.
//!
//! A [`Span`] counts the responses from its `first` to its `last` time. The past is divided into
//! [`Buckets`], which grow with their age. Spans that come to lie in the same bucket merge.
//!
//! ```text
//! buckets |               |       |   |   | | |  now
//! spans     ====   =====     ===        =    =       the first two merge
//! ```
//!
//! A change, such as a reload, always ends a bucket. So the responses before it can be compared
//! with those after it.

use super::{MAX_SPANS, Span, SpanSeries};
use crate::time::Timestamp;

/// Spans are dropped when they are this much older than the change in progress, or than now.
const KEPT_MS: u64 = 300_000;
/// The shortest bucket. The others are longer by a power of two, so that buckets never overlap.
const MIN_BUCKET_MS: u64 = 512;
/// Below this age, a bucket is at most half as long as it is old. From then on, its length may
/// equal its age.
const FINE_AGE_MS: u64 = 30_000;
/// A new series is first compacted when it has this many spans.
const FIRST_LIMIT: usize = 4;
/// If compacting leaves room for fewer than `MIN_ROOM` spans, the series gets room for as many
/// spans as it has, up to `MAX_ROOM`. Otherwise nearly every new span would cause a compaction.
const MIN_ROOM: usize = 6;
const MAX_ROOM: usize = 10;

#[derive(Debug)]
pub(super) struct SeriesRecorder {
    pub series: SpanSeries,
    /// The series is compacted when it has this many spans. Between calls, it always has fewer.
    limit: usize,
}

impl Default for SeriesRecorder {
    fn default() -> Self {
        Self {
            series: SpanSeries::default(),
            limit: FIRST_LIMIT,
        }
    }
}

impl SeriesRecorder {
    /// Adds a span of any age.
    pub fn add(&mut self, span: Span, buckets: &Buckets) {
        let spans = &mut self.series.spans;
        // This shortcut saves computing the bucket. It nearly always applies in a series that sums
        // thousands of routes.
        let index = count_ended_before(spans, span.last);
        if let Some(enclosing) = spans.get_mut(index)
            && enclosing.first <= span.last
        {
            enclosing.absorb(&span);
            return;
        }

        // Look at the first span that ends in the new span's bucket or later.
        let bucket_start = buckets.find_start(span.last);
        let index = count_ended_before(spans, bucket_start);
        match spans.get_mut(index) {
            // It begins before the new span ends, so it reaches into that bucket.
            Some(earlier) if earlier.first <= span.last => earlier.absorb(&span),
            // It begins after the new span, but ends in the same bucket.
            Some(later) if buckets.find_start(later.last) == bucket_start => later.absorb(&span),
            // The bucket has no span yet.
            _ => self.insert(index, span, buckets),
        }
    }

    fn insert(&mut self, index: usize, span: Span, buckets: &Buckets) {
        // An agent has thousands of series, so their vectors must not double in size.
        let spans = &mut self.series.spans;
        spans.reserve_exact(self.limit - spans.len());
        spans.insert(index, span);
        if spans.len() < self.limit {
            return;
        }
        self.compact(buckets);
        let count = self.series.spans.len();
        if self.limit - count < MIN_ROOM {
            self.limit = self.limit.max(count + count.min(MAX_ROOM));
        }
    }

    /// Merges the spans that now share a bucket, and drops those that are too old or too many.
    pub fn compact(&mut self, buckets: &Buckets) {
        let spans = &mut self.series.spans;
        // `dedup_by` passes the later span first, and drops it if the closure returns true.
        spans.dedup_by(|newer, older| {
            let is_same_bucket = older.first >= buckets.find_start(newer.last);
            if is_same_bucket {
                older.absorb(newer);
            }
            is_same_bucket
        });
        let kept_from = buckets
            .watched_since
            .unwrap_or(buckets.now)
            .minus_ms(KEPT_MS);
        let expired = spans.partition_point(|span| span.last < kept_from);
        let excess = spans.len().saturating_sub(MAX_SPANS);
        spans.drain(..expired.max(excess));
    }
}

fn count_ended_before(spans: &[Span], time: Timestamp) -> usize {
    // Search from the end, because `time` is usually recent. With thousands of routes, each step of
    // a binary search would miss the processor's cache.
    let latest = spans.iter().rposition(|span| span.last < time);
    latest.map_or(0, |index| index + 1)
}

/// All routes of a node share these, so their series can be added up.
#[derive(Debug, Default)]
pub(super) struct Buckets {
    pub now: Timestamp,
    /// When recent changes happened, oldest first.
    pub changes: Vec<Timestamp>,
    /// When the oldest change in progress began; `None` if there is none.
    pub watched_since: Option<Timestamp>,
}

impl Buckets {
    /// Returns the start of the bucket that contains `time`.
    fn find_start(&self, time: Timestamp) -> Timestamp {
        let earlier_count = self.changes.partition_point(|change| *change < time);
        let (earlier_changes, later_changes) = self.changes.split_at(earlier_count);

        // While a change is in progress, the buckets before it do not age. So they stay short, and
        // show which errors had already begun.
        let age_ms = match (later_changes.first(), self.watched_since) {
            (Some(change), Some(start)) if *change >= start => change.since(time),
            _ => self.now.since(time),
        };
        let aligned_start = Timestamp(time.0 - time.0 % bucket_length_ms(age_ms));
        match earlier_changes.last() {
            Some(previous_change) => aligned_start.max(previous_change.plus_ms(1)),
            None => aligned_start,
        }
    }
}

/// The length of a bucket of this age, rounded down to a power of two.
fn bucket_length_ms(age_ms: u64) -> u64 {
    let max_ms = if age_ms < FINE_AGE_MS {
        age_ms / 2
    } else {
        age_ms
    };
    1 << max_ms.max(MIN_BUCKET_MS).ilog2()
}
