//! Keeps many minutes of a route's answers in a few spans.
//!
//! The spans of the ledger merge by age, which blurs when an old harm began. Those of a *trail*
//! merge by likeness, so the moments at which the answers changed stay sharp.

use super::{RouteCounts, Series, Span};
use crate::statistics::Share;
use crate::time::Timestamp;

const TRAIL_SPANS: usize = 12;
/// Covers the minutes after a change, its rollout, and its past.
const KEPT_MS: u64 = 1_200_000;
/// Of equally alike spans, the shortest merge. A length of this much weighs like one odd answer.
const MS_PER_ODD_ANSWER: f64 = 1_200_000.0;
/// With at most this many answers, a node cannot tell alone what is usual on a route.
const FEW_ANSWERS: u64 = 24;
/// A rise of a share is unusual if it reaches one of these pairs of size and G statistic.
const UNUSUAL_RISES: [(f64, f64); 2] = [(0.2, 8.0), (0.04, 20.0)];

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
        self.spans.retain(|own| span.last.since(own.last) < KEPT_MS);
        if self.spans.len() > TRAIL_SPANS {
            self.merge_most_alike();
        }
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

    pub fn is_sparse(&self) -> bool {
        (1..=FEW_ANSWERS).contains(&self.sum().answers())
    }

    /// Higher for a clearer turn for the worse; `None` if nothing hints at one.
    pub fn rate_suspicion(&self) -> Option<u64> {
        let all = list_shares(self.sum());
        let is_sparse = self.is_sparse();
        let mut clearest: Option<u64> = None;
        let mut newest = RouteCounts::default();
        for span in self.spans.iter().rev() {
            newest += span.counts;
            for (kind, since) in list_shares(newest).into_iter().enumerate() {
                let before = Share::new(
                    all[kind].hits.saturating_sub(since.hits),
                    all[kind].total.saturating_sub(since.total),
                );
                let is_hint = is_sparse && hints_at_harm(kind, since, before);
                clearest = clearest.max(rate_rise(since, before).or(is_hint.then_some(0)));
            }
        }
        clearest
    }

    pub fn to_series(&self) -> Series {
        Series {
            spans: self.spans.clone(),
        }
    }

    /// Two spans at most, for a trail whose answers are all alike.
    pub fn summarize(&self) -> Series {
        let mut trail = self.clone();
        while trail.spans.len() > 2 {
            trail.merge_most_alike();
        }
        Series { spans: trail.spans }
    }
}

/// On a sparse route any error is a hint, because its past may lie on other nodes.
fn hints_at_harm(kind: usize, since: Share, before: Share) -> bool {
    let is_error = kind != ADMISSIONS && kind < STATUS_SHARES;
    let has_flipped = before.total > 0 && before.hits == 0 && 2 * since.hits >= since.total;
    since.hits > 0 && (is_error || has_flipped)
}

fn rate_rise(since: Share, before: Share) -> Option<u64> {
    if since.hits == 0 || before.total == 0 {
        return None;
    }
    UNUSUAL_RISES
        .iter()
        .any(|(size, g)| since.rise_over(before) >= *size && since.g_statistic(before) >= *g)
        .then(|| since.g_statistic(before) as u64)
}

/// The place in [`list_shares`] of the answers that are no denials.
const ADMISSIONS: usize = 0;
const STATUS_SHARES: usize = 3;

/// The shares whose rise may be harm.
fn list_shares(counts: RouteCounts) -> [Share; STATUS_SHARES + super::TIME_BOUNDS_MS.len()] {
    let answers = counts.answers();
    let statuses: [u64; STATUS_SHARES] = [
        answers.saturating_sub(counts.denials.into()),
        counts.client_errors.into(),
        counts.own_errors().into(),
    ];
    std::array::from_fn(|kind| match statuses.get(kind) {
        Some(hits) => Share::new(*hits, answers),
        None => Share::new(
            counts.slower[kind - STATUS_SHARES].into(),
            counts.timed.into(),
        ),
    })
}

/// How much a merge of two spans would blur, in odd answers. This is Ward's criterion.
fn measure_loss(older: &Span, newer: &Span) -> f64 {
    let shares = list_shares(older.counts)
        .into_iter()
        .zip(list_shares(newer.counts));
    let mut distance = 0.0;
    for (kind, (a, b)) in shares.enumerate() {
        if a.hits + b.hits > 0 {
            // Times vary all the while, and must not crowd a change of statuses out.
            let weight = if kind < STATUS_SHARES { 1.0 } else { 0.2 };
            distance += weight * (a.ratio() - b.ratio()).powi(2);
        }
    }
    let older_count = older.counts.answers() as f64;
    let newer_count = newer.counts.answers() as f64;
    let size = older_count * newer_count / (older_count + newer_count);
    size * distance + newer.last.since(older.first) as f64 / MS_PER_ODD_ANSWER
}
