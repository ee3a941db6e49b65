//! Selects the part of a route's past that shows how it was served when the change came.
//!
//! A small route needs a long past, and much may have happened in it: a release that was rolled
//! back, a new configuration, the start or the end of an outage.
//!
//! A node reports spans: sums of the answers from the time `first` to `last`. `hits` are the
//! answers with the symptom in question, such as 5xx.

use std::ops::Range;

use kctl_protocol::routes::{RouteCounts, Span};
use kctl_protocol::statistics::Share;
use kctl_protocol::time::Timestamp;

use super::symptom::Symptom;
use super::{MIN_ROUTE_ANSWERS, NodeRoutes, TestedRequests};
use crate::traffic::verdict::change::BASELINE_MS;

/// A past with fewer answers than this reaches back further than [`BASELINE_MS`].
const SUFFICIENT_ANSWERS: u64 = 100;
/// A turn is a moment at which the share of hits rose or fell. The shares before and after it must
/// differ by at least this much.
const MIN_TURN: f64 = 0.1;
/// The G statistic of the two shares, which grows as chance becomes less likely, must reach this.
/// One error after 60 successes is enough, because it may be the start of an outage.
const MIN_TURN_G_STATISTIC: f64 = 10.0;
/// A reverted period includes the reloads around it, so it may reach a little into a good span. An
/// overlap with only the first or last tenth of a span is ignored.
const EDGE_DIVISOR: u64 = 10;

/// The answers of one or more spans, and their duration with the idle time up to the next span.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stretch {
    pub counts: RouteCounts,
    pub ms: u64,
}

impl Stretch {
    pub fn successes_per_ms(self) -> f64 {
        f64::from(self.counts.successes) / self.ms.max(1) as f64
    }

    pub fn sum(stretches: &[Self]) -> Self {
        let mut sum = Self::default();
        for stretch in stretches {
            sum.counts += stretch.counts;
            sum.ms = sum.ms.saturating_add(stretch.ms);
        }
        sum
    }
}

/// Lists the stretches of `tested`, a route or a sum of routes, before the change at `at`, newest
/// first. Skips the `reverted` periods, those of changes that were rolled back or undone, unless
/// that leaves too few answers. The arguments are on the leader's clock, and spans on the node's.
pub(super) fn collect(
    node: NodeRoutes<'_>,
    tested: TestedRequests,
    at: Timestamp,
    reverted: &[Range<Timestamp>],
) -> Vec<Stretch> {
    let change_on_node_clock = node.node_time(at);
    // The past ends with the node's last answer on any route. It may have been drained after that.
    let mut next_span_start = node.last_answer_before(at);
    let mut past = Vec::new();
    let mut total = Stretch::default();
    for span in node.spans(tested).iter().rev() {
        // A span counts as past if its middle is before the change. If the agent's counts have a
        // gap after the change, as from its restart, the whole span must be before it: the rest
        // may hold errors that the change caused.
        let has_gap_after_change = node.report.complete_since > change_on_node_clock;
        let span_time = if has_gap_after_change {
            span.last
        } else {
            span.middle()
        };
        if span_time > change_on_node_clock {
            continue;
        }
        let stretch = Stretch {
            counts: span.counts,
            ms: next_span_start.max(span.last).since(span.first),
        };
        next_span_start = span.first;
        if was_reverted(node, span, reverted) {
            continue;
        }
        past.push(stretch);
        total = Stretch::sum(&[total, stretch]);
        if total.ms >= BASELINE_MS && total.counts.answers() >= SUFFICIENT_ANSWERS {
            break;
        }
    }
    // The reverted change may have had nothing to do with this route, and any past is better than
    // none.
    if total.counts.answers() < MIN_ROUTE_ANSWERS && !reverted.is_empty() {
        return collect(node, tested, at, &[]);
    }
    past
}

/// Whether the span, without its edges, overlaps one of the `reverted` periods.
pub(super) fn was_reverted(
    node: NodeRoutes<'_>,
    span: &Span,
    reverted: &[Range<Timestamp>],
) -> bool {
    let edge_ms = span.last.since(span.first) / EDGE_DIVISOR;
    reverted.iter().any(|period| {
        span.first.plus_ms(edge_ms) < node.node_time(period.end)
            && span.last.minus_ms(edge_ms) >= node.node_time(period.start)
    })
}

/// Shortens the past to the time since the symptom's share last turned, up or down.
pub(super) fn cut_at_last_turn(mut past: &[Stretch], symptom: Symptom) -> &[Stretch] {
    while let Some(newer_count) = find_clearest_turn(past, symptom) {
        past = &past[..newer_count];
    }
    past
}

/// Whether the past since a turn has hits, but too few answers for its share to prove anything.
pub(super) fn is_stray(since_turn: &[Stretch], symptom: Symptom) -> bool {
    let share = symptom.share_in(Stretch::sum(since_turn).counts);
    share.hits > 0 && share.total < MIN_ROUTE_ANSWERS
}

/// Returns how many stretches are newer than the turn.
fn find_clearest_turn(past: &[Stretch], symptom: Symptom) -> Option<usize> {
    let whole = symptom.share_in(Stretch::sum(past).counts);
    let mut newer_counts = RouteCounts::default();
    let mut clearest = None;
    let mut highest_g = MIN_TURN_G_STATISTIC;
    // Try each border between two stretches.
    let (_oldest, others) = past.split_last()?;
    for (index, stretch) in others.iter().enumerate() {
        newer_counts += stretch.counts;
        let newer = symptom.share_in(newer_counts);
        let older = Share::new(
            whole.hits.saturating_sub(newer.hits),
            whole.total - newer.total,
        );
        if newer.rise_over(older).abs() < MIN_TURN {
            continue;
        }
        // A turn may be a rise or a fall, so test both directions.
        let g = newer.g_statistic(older).max(older.g_statistic(newer));
        if g >= highest_g {
            highest_g = g;
            clearest = Some(index + 1);
        }
    }
    clearest
}

/// Sums the newer half of the answers, and the older half.
pub(super) fn split_in_halves(past: &[Stretch]) -> (RouteCounts, RouteCounts) {
    let half = Stretch::sum(past).counts.answers() / 2;
    let mut newer = RouteCounts::default();
    let mut older = RouteCounts::default();
    for stretch in past {
        // A stretch cannot be divided, so it goes to the half that has its middle answer.
        let middle_answer = newer.answers() + stretch.counts.answers() / 2;
        let has_older_half_begun = older.answers() > 0;
        if has_older_half_begun || middle_answer > half {
            older += stretch.counts;
        } else {
            newer += stretch.counts;
        }
    }
    (newer, older)
}
