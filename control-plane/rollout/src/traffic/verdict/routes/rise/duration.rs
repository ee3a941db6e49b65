//! Decides whether a rise of bad answers on a route lasts, unlike a hiccup or a cold cache.
//!
//! `hits` are the answers with the symptom in question, such as 5xx. A `Span` sums a run of answers
//! from the time `first` to `last`. *Peers* are nodes that did not get the change. The [`Evidence`]
//! has the answers `before` and `since` the change to the `tested` requests: those of one route, or
//! of several together.

use kctl_protocol::routes::{RouteCounts, Span};
use kctl_protocol::time::Timestamp;

use super::{Evidence, MIN_ROUTE_ANSWERS, select_spans_since, sum};
use crate::traffic::verdict::finding::Patience;
use crate::traffic::verdict::routes::RouteChange;
use crate::traffic::verdict::routes::symptom::Symptom;
use crate::traffic::verdict::shares::{FADING_DIVISOR, RECENT_WINDOW_MS};
use crate::traffic::verdict::time::find_slow_limit_ms;

/// The answers with a symptom must be spread over this time, unlike those of a single hiccup.
const LASTING_MS: u64 = 2_000;
/// A symptom that has not recurred for this long is too rare to be proved before the watch ends.
const STALE_MS: u64 = 15_000;
/// Caches may be cold for this long after a change.
const COLD_CACHE_MS: u64 = 3_000;

impl Evidence<'_> {
    /// Chooses whether the watch waits for more answers to prove a suspected rise. It waits up to
    /// its time limit (`OfRoute`) if the symptom has occurred more than once, and recently.
    pub(super) fn choose_patience(&self) -> Patience {
        let reported_until = self.change.node.report.timeline.until;
        let mut recent_spans = self
            .spans
            .iter()
            .filter(|span| reported_until.since(span.last) < STALE_MS);
        let goes_on = recent_spans.any(|span| self.share(span.counts).hits > 0);
        if goes_on && self.share(self.since).hits > 1 {
            Patience::OfRoute
        } else {
            Patience::None
        }
    }

    /// Whether the symptom remains if the first seconds, with their cold caches, are left out.
    pub(super) fn outlasts_warm_up(&self) -> bool {
        let Symptom::Slow { limit_ms, .. } = self.symptom else {
            // Cold caches explain only slowness.
            return true;
        };
        // Collect the evidence again, as if the change had come at the end of the warm-up.
        let change = RouteChange {
            from: self.change.from.plus_ms(COLD_CACHE_MS),
            ..self.change
        };
        let spans = select_spans_since(change, self.tested);
        let Some(warm) = Self::collect(change, self.tested, self.symptom, spans, self.whole_past)
        else {
            // The later answers show no drastic rise.
            return false;
        };
        // The mean time must reach both limits: `limit_ms` comes from the node's own past, and the
        // other from its peers.
        let peers_mean_ms = warm.peers_since.mean_time_ms().unwrap_or_default();
        let slow_ms = limit_ms.max(find_slow_limit_ms(peers_mean_ms as f64) as u64);
        let is_slow = warm.since.mean_time_ms().is_some_and(|ms| ms >= slow_ms);
        // The comparable spans are those up to the time that all peers have reported on.
        is_slow && !warm.is_shared_by_peers() && warm.is_lasting(warm.select_comparable_spans())
    }

    /// Whether `spans` have enough hits, spread over [`LASTING_MS`], and the rise is not fading.
    pub(super) fn is_lasting(&self, spans: &[Span]) -> bool {
        let overall = self.share(sum(spans));
        if overall.hits < MIN_ROUTE_ANSWERS {
            return false;
        }
        let mut spans_with_hits = spans.iter().filter(|span| self.share(span.counts).hits > 0);
        let Some(oldest) = spans_with_hits.next() else {
            return false;
        };
        let newest = spans_with_hits.next_back().unwrap_or(oldest);
        if newest.last.since(oldest.first) < LASTING_MS {
            return false;
        }

        // The rise is fading if the latest answers have at most one hit, or if their share of hits
        // has risen far less than that of all answers.
        let before = self.share(self.before.counts);
        let recent = self.share(sum_latest(spans, newest.last.minus_ms(RECENT_WINDOW_MS)));
        recent.hits > 1 && recent.rise_over(before) > overall.rise_over(before) / FADING_DIVISOR
    }
}

/// Sums the spans from `start` on. If these have too few answers, it adds earlier ones.
fn sum_latest(spans: &[Span], start: Timestamp) -> RouteCounts {
    let mut latest = RouteCounts::default();
    for span in spans.iter().rev() {
        if span.last < start && latest.answers() >= MIN_ROUTE_ANSWERS {
            break;
        }
        latest += span.counts;
    }
    latest
}
