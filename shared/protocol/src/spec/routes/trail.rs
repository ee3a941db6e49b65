//! A [`Trail`] keeps many minutes of a route's answers in a few spans, to find harm that shows only
//! after a change has ended.
//!
//! A [`Span`] counts the answers of a stretch of time. When there are too many spans, the two most
//! alike neighbours merge. So the moments at which the answers changed stay sharp, however old.
//!
//! The agent only rates its suspicion, to choose what it reports. The leader decides what is harm.

use super::{MAX_OVERTIME_MS, RouteCounts, Span, SpanSeries, TIME_BOUNDS_MS};
use crate::statistics::Share;
use crate::time::Timestamp;

const MAX_TRAIL_SPANS: usize = 12;
/// The newest span, and one for all others.
const SUMMARY_SPANS: usize = 2;
/// How long spans are kept: for the time before a change, its rollout, and the minutes after it.
const KEPT_MS: u64 = 1_200_000;
/// Breaks ties in favour of short spans: a merge loses one point for each such length of time.
const MS_PER_LOSS_POINT: f64 = 1_200_000.0;
/// Response times always vary, so they weigh less than statuses when spans are compared.
const WEIGHT_OF_TIMES: f64 = 0.2;
/// With at most this many answers, one node cannot tell what is usual on a route.
const FEW_ANSWERS: u64 = 24;
/// A share has risen if it reaches one of these. A small rise needs more evidence.
const RISE_THRESHOLDS: [Threshold; 2] = [
    Threshold {
        rise: 0.2,
        g_statistic: 8.0,
    },
    Threshold {
        rise: 0.04,
        g_statistic: 20.0,
    },
];

struct Threshold {
    /// The least difference of the two shares; 0.2 is 20 percentage points.
    rise: f64,
    /// The least result of the G-test. The higher it is, the less likely the rise is chance.
    g_statistic: f64,
}

/// Ordered from weak to strong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Suspicion {
    /// There are too few answers or no past for statistics, but some answers look harmful.
    Hint,
    /// The share of a harmful [`Kind`] of answers has risen significantly.
    Rise { g_statistic: u64 },
}

/// A kind of answers whose rise may be harm.
#[derive(Clone, Copy)]
enum Kind {
    /// Any answer but 401 or 403. These rise if authentication stops working.
    NotDenied,
    Redirects,
    ClientErrors,
    /// The 5xx that no upstream explains.
    OwnErrors,
    UpstreamErrors,
    /// At least as slow as `TIME_BOUNDS_MS[bound]`.
    Slow {
        bound: usize,
    },
}

impl Kind {
    fn list_all() -> impl Iterator<Item = Self> {
        let statuses = [
            Self::NotDenied,
            Self::Redirects,
            Self::ClientErrors,
            Self::OwnErrors,
            Self::UpstreamErrors,
        ];
        let times = (0..TIME_BOUNDS_MS.len()).map(|bound| Self::Slow { bound });
        statuses.into_iter().chain(times)
    }

    #[inline]
    fn share_in(self, counts: &RouteCounts) -> Share {
        let answers = counts.answers();
        match self {
            Self::NotDenied => Share::new(counts.denials.into(), answers).invert(),
            Self::Redirects => Share::new(counts.redirects.into(), answers),
            Self::ClientErrors => Share::new(counts.client_errors.into(), answers),
            Self::OwnErrors => Share::new(counts.own_errors().into(), answers),
            Self::UpstreamErrors => Share::new(counts.upstream_errors.into(), answers),
            Self::Slow { bound } => Share::new(counts.slower[bound].into(), counts.timed.into()),
        }
    }

    /// Whether a few answers are worth reporting. `hits` counts those of this kind.
    fn hints_at_harm(self, since: Share, before: Share) -> bool {
        match self {
            // Any error counts, because only other nodes may know whether it is usual.
            Self::ClientErrors | Self::OwnErrors | Self::UpstreamErrors => since.hits > 0,
            // These are often normal. They count if they are new, and at least half of the answers.
            Self::NotDenied | Self::Redirects | Self::Slow { .. } => {
                let is_new = before.total > 0 && before.hits == 0 && since.hits > 0;
                is_new && 2 * since.hits >= since.total
            }
        }
    }

    fn weight(self) -> f64 {
        match self {
            Self::Slow { .. } => WEIGHT_OF_TIMES,
            _ => 1.0,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Trail {
    /// Ordered by their start.
    spans: Vec<Span>,
}

impl Trail {
    pub fn of(mut spans: Vec<Span>) -> Self {
        spans.sort_by_key(|span| span.first);
        let mut trail = Self::default();
        for span in spans {
            trail.add(span);
        }
        trail
    }

    pub fn add(&mut self, span: Span) {
        let index = self.spans.partition_point(|own| own.first <= span.first);
        if let Some(enclosing) = self.spans[..index].last_mut()
            && span.last <= enclosing.last
        {
            enclosing.absorb(&span);
            return;
        }
        self.spans.insert(index, span);
        self.drop_old_spans(span.last);
        if self.spans.len() > MAX_TRAIL_SPANS {
            self.merge_most_alike();
        }
    }

    fn drop_old_spans(&mut self, now: Timestamp) {
        // A shortcut, because `has_rise` is expensive.
        if self.spans.iter().all(|span| now.since(span.last) < KEPT_MS) {
            return;
        }
        // The leader watches a route with a rise for up to `MAX_OVERTIME_MS` longer. Keep the spans
        // from before the rise for that time, or a lasting harm would look usual.
        let kept_ms = if self.has_rise() {
            KEPT_MS + MAX_OVERTIME_MS
        } else {
            KEPT_MS
        };
        self.spans.retain(|span| now.since(span.last) < kept_ms);
    }

    fn merge_most_alike(&mut self) {
        // Leave out the newest span, because more answers of its time may still arrive.
        let complete = &self.spans[..self.spans.len() - 1];
        let losses = complete
            .array_windows()
            .map(|[older, newer]| measure_loss(older, newer));
        let least_loss = losses.enumerate().min_by(|(_, a), (_, b)| a.total_cmp(b));
        if let Some((index, _)) = least_loss {
            let newer = self.spans.remove(index + 1);
            self.spans[index].absorb(&newer);
        }
    }

    /// Drops the spans that began after `time`.
    pub fn forget_since(&mut self, time: Timestamp) {
        self.spans.retain(|span| span.first <= time);
    }

    pub fn sum(&self) -> RouteCounts {
        self.spans.iter().map(|span| span.counts).sum()
    }

    /// Whether this route had successes in the time in which `other` denied requests.
    pub fn has_served_during_denials_of(&self, other: &Self) -> bool {
        let mut denials = other.spans.iter().filter(|span| span.counts.denials > 0);
        let Some(oldest) = denials.next() else {
            return false;
        };
        let newest = denials.next_back().unwrap_or(oldest);
        self.spans.iter().any(|span| {
            span.counts.successes > 0 && span.first < newest.last && span.last > oldest.first
        })
    }

    pub fn has_few_answers(&self) -> bool {
        (1..=FEW_ANSWERS).contains(&self.sum().answers())
    }

    /// Tries the start of each span as the moment at which harm began: compares the answers since
    /// then with those before. Returns the strongest suspicion of all moments and kinds.
    pub fn rate_suspicion(&self) -> Option<Suspicion> {
        let all = self.sum();
        let has_few_answers = self.has_few_answers();
        // A route may have had no request before a change that fails them all.
        let has_only_failed = all.successes == 0 && all.own_errors() > 0;
        let mut strongest = has_only_failed.then_some(Suspicion::Hint);
        let mut counts_since = RouteCounts::default();
        for span in self.spans.iter().rev() {
            counts_since += span.counts;
            for kind in Kind::list_all() {
                let since = kind.share_in(&counts_since);
                let before = kind.share_in(&all).subtract(since);
                strongest = rate_rise(since, before).max(strongest);
                if has_few_answers && kind.hints_at_harm(since, before) {
                    strongest = strongest.max(Some(Suspicion::Hint));
                }
            }
        }
        strongest
    }

    pub fn has_rise(&self) -> bool {
        matches!(self.rate_suspicion(), Some(Suspicion::Rise { .. }))
    }

    pub fn to_series(&self) -> SpanSeries {
        SpanSeries {
            spans: self.spans.clone(),
        }
    }

    /// A series of at most [`SUMMARY_SPANS`], to report a trail that is not suspected.
    pub fn summarize(&self) -> SpanSeries {
        let mut trail = self.clone();
        while trail.spans.len() > SUMMARY_SPANS {
            trail.merge_most_alike();
        }
        SpanSeries { spans: trail.spans }
    }
}

fn rate_rise(since: Share, before: Share) -> Option<Suspicion> {
    if since.hits == 0 || before.total == 0 {
        return None;
    }
    let has_risen = RISE_THRESHOLDS.iter().any(|threshold| {
        since.rise_over(before) >= threshold.rise
            && since.g_statistic(before) >= threshold.g_statistic
    });
    has_risen.then(|| Suspicion::Rise {
        g_statistic: since.g_statistic(before) as u64,
    })
}

/// How much information a merge of two spans would lose. This is Ward's criterion for clustering:
/// the squared distance of their shares, weighted by their sizes.
fn measure_loss(older: &Span, newer: &Span) -> f64 {
    let mut distance = 0.0;
    for kind in Kind::list_all() {
        let before = kind.share_in(&older.counts);
        let after = kind.share_in(&newer.counts);
        if before.hits + after.hits > 0 {
            distance += kind.weight() * after.rise_over(before).powi(2);
        }
    }
    let older_count = older.counts.answers() as f64;
    let newer_count = newer.counts.answers() as f64;
    let size = older_count * newer_count / (older_count + newer_count);
    let merged_ms = newer.last.since(older.first) as f64;
    size * distance + merged_ms / MS_PER_LOSS_POINT
}
