//! Keeps many minutes of a route's responses in a few spans: its *trail*.
//!
//! A [`Span`] counts the answers of a stretch of time. The spans of a [`SpanSeries`] merge by age, which
//! blurs when an old harm began. A trail's spans merge by likeness, so the moments at which the
//! answers changed stay sharp.
//!
//! The agent only rates its suspicion, to choose what it reports. The leader decides what is harm.

use super::{MAX_OVERTIME_MS, RouteCounts, Span, SpanSeries, TIME_BOUNDS_MS};
use crate::statistics::Share;
use crate::time::Timestamp;

const TRAIL_SPANS: usize = 12;
/// The newest span, and one for all others.
const SUMMARY_SPANS: usize = 2;
/// Covers the minutes after a change, its rollout, and its past.
const KEPT_MS: u64 = 1_200_000;
/// Of equally alike spans, the shortest merge. This length weighs like one answer of another kind.
const MS_PER_ODD_ANSWER: f64 = 1_200_000.0;
/// Times always vary. In a merge they weigh less, or they would crowd a change of statuses out.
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
    rise: f64,
    /// See [`Share::g_statistic`].
    g_statistic: f64,
}

/// Ordered from weak to strong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Suspicion {
    /// Of few answers, some may be harm.
    Hint,
    /// The share of such answers has risen.
    Rise { g_statistic: u64 },
}

/// A kind of answers whose rise may be harm.
#[derive(Clone, Copy)]
enum Kind {
    /// Any answer but 401 or 403.
    Admissions,
    ClientErrors,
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
            Self::Admissions,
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
            Self::Admissions => Share::new(counts.denials.into(), answers).invert(),
            Self::ClientErrors => Share::new(counts.client_errors.into(), answers),
            Self::OwnErrors => Share::new(counts.own_errors().into(), answers),
            Self::UpstreamErrors => Share::new(counts.upstream_errors.into(), answers),
            Self::Slow { bound } => Share::new(counts.slower[bound].into(), counts.timed.into()),
        }
    }

    /// Among few answers, any error is a hint, because the route's past may lie on other nodes.
    fn hints_at_harm(self, since: Share, before: Share) -> bool {
        match self {
            Self::ClientErrors | Self::OwnErrors | Self::UpstreamErrors => since.hits > 0,
            Self::Admissions | Self::Slow { .. } => {
                let is_new = before.total > 0 && before.hits == 0 && since.hits > 0;
                is_new && since.hits >= since.invert().hits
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
        if self.spans.len() > TRAIL_SPANS {
            self.merge_most_alike();
        }
    }

    fn drop_old_spans(&mut self, now: Timestamp) {
        if self.spans.iter().all(|span| now.since(span.last) < KEPT_MS) {
            return;
        }
        // Without its past, a lasting harm would look usual.
        let kept_ms = if self.has_rise() {
            KEPT_MS + MAX_OVERTIME_MS
        } else {
            KEPT_MS
        };
        self.spans.retain(|span| now.since(span.last) < kept_ms);
    }

    fn merge_most_alike(&mut self) {
        // The newest span may still lack answers of its sample.
        let complete = &self.spans[..self.spans.len() - 1];
        let losses = complete
            .windows(2)
            .map(|pair| measure_loss(&pair[0], &pair[1]));
        if let Some((index, _)) = losses.enumerate().min_by(|a, b| a.1.total_cmp(&b.1)) {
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

    /// Compares the answers before each span with the rest, and returns the strongest suspicion.
    pub fn rate_suspicion(&self) -> Option<Suspicion> {
        let all = self.sum();
        let has_few_answers = self.has_few_answers();
        let mut strongest = None;
        let mut newest = RouteCounts::default();
        for span in self.spans.iter().rev() {
            newest += span.counts;
            for kind in Kind::list_all() {
                let since = kind.share_in(&newest);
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

    /// A short series, for a trail whose answers are all alike.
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

/// About how many answers a merge of two spans would mix with answers of another kind. This is
/// Ward's criterion for clusters.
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
    size * distance + newer.last.since(older.first) as f64 / MS_PER_ODD_ANSWER
}
