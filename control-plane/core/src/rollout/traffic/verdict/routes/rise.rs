//! Finds a drastic rise in the share of a route's answers that have a [`Symptom`].
//!
//! The steps are those of [`super::super::shares`], but they count answers rather than seconds:
//!
//! 1. **Size.** The share must have risen drastically over the route's own [`past`].
//! 2. **Chance.** The more routes are compared, the less likely the rise must be by chance.
//! 3. **Other causes.** It is *explained* if peers have it too, or if it is a fix.
//! 4. **Clients.** The same clients must get other answers. A bot that comes or goes is no harm.
//! 5. **Peers and duration.** A rise that stands out from the peers and lasts is *clear*.
//!
//! A *symptom* is a kind of bad answer, such as 5xx, and a *hit* is an answer that has it. A
//! *denial* is a 401 or 403. A *span* is a run of a route's answers that the agent has summed up,
//! with the times of the first and the last. *Peers* are nodes that did not get the change.

mod clients;
mod peers;

use kctl_shared::routes::{RouteCounts, Span};
use kctl_shared::statistics::{Share, Significance};

use super::fisher::find_chance;
use super::past::{self, Stretch};
use super::symptom::Symptom;
use super::{NodeRoutes, RouteChange, Subject};
use crate::rollout::traffic::verdict::finding::{Certainty, Finding, Patience};
use crate::rollout::traffic::verdict::shares::{FADING_DIVISOR, RECENT_WINDOW_MS};
use crate::rollout::traffic::verdict::time::find_slow_limit_ms;

/// Fewer answers of a route than this prove nothing, before a change or after it.
pub const MIN_ROUTE_ANSWERS: u64 = 3;
/// A rise is drastic if the share grows by this much, as from 5% to 30%. It is also drastic if the
/// share of the other answers shrinks by this factor, as from 20% to 5%.
pub const DRASTIC: f64 = 0.25;
/// A rise is suspected if it is at most this likely by chance, over all routes together.
const SUSPECT_CHANCE: f64 = 0.1;
/// The same for a clear rise. If half of the answers were denials, it takes 12 in a row.
const CLEAR_CHANCE: f64 = 5e-4;
/// About how often a route is judged in one watch.
const JUDGEMENTS: f64 = 50.0;
/// The answers with a symptom must be spread over this time, unlike those of a single hiccup.
const LASTING_MS: u64 = 2_000;
/// A symptom that has not recurred for this long would not be proved within a watch.
const STALE_MS: u64 = 15_000;
/// Caches may be cold for this long after a change.
const COLD_CACHE_MS: u64 = 3_000;

/// Tests `subject` (a route, a sum of routes or the whole node) for each symptom. `comparisons` is
/// the number of such tests, each of which could find a rise by chance.
pub(super) fn find_rises(
    change: RouteChange<'_>,
    subject: Subject,
    comparisons: u64,
) -> Vec<Finding> {
    let spans = select_spans_since(change, subject);
    if spans.is_empty() {
        return Vec::new();
    }
    let since = sum(spans);
    // Most routes have only quick successes, and need no further work.
    if has_only_quick_successes(since) && !has_any_denial(change.node.spans(subject)) {
        return Vec::new();
    }
    let past = past::collect(change.node, subject, change.at, change.reverted);

    list_symptoms(subject, since, &past)
        .into_iter()
        .filter(|symptom| symptom.share_in(since).hits > 0)
        .filter_map(|symptom| Evidence::collect(change, subject, symptom, spans, &past))
        .filter_map(|evidence| evidence.judge(comparisons as f64))
        .collect()
}

fn has_only_quick_successes(counts: RouteCounts) -> bool {
    let above_lowest_time_bound = counts.slower[0];
    u64::from(counts.successes) == counts.answers() && above_lowest_time_bound == 0
}

fn has_any_denial(spans: &[Span]) -> bool {
    spans.iter().any(|span| span.counts.denials > 0)
}

fn select_spans_since(change: RouteChange<'_>, subject: Subject) -> &[Span] {
    let from = change.node.node_time(change.from);
    let spans = change.node.spans(subject);
    &spans[spans.partition_point(|span| span.first <= from)..]
}

fn list_symptoms(subject: Subject, since: RouteCounts, past: &[Stretch]) -> Vec<Symptom> {
    let before = Stretch::sum(past).counts;
    let mut symptoms = Vec::new();
    // The statuses of a whole node have their own test.
    if subject != Subject::Node {
        symptoms.extend([Symptom::ServerErrors, Symptom::Rejections]);
    }
    // *Admissions* are requests that pass although they used to be denied. Test only single routes:
    // in a sum, a fix for one route would look like denials that vanish.
    if matches!(subject, Subject::Route(_)) && before.denials > 0 {
        symptoms.push(Symptom::Admissions);
    }
    symptoms.extend(Symptom::find_slowness(before, since));
    symptoms
}

/// Selects the past since the symptom's share last rose or fell (*turned*). One or two errors just
/// before the change may begin an outage. But they are no turn if peers serve the route, because
/// these would show it too.
fn select_own_past<'a>(
    change: RouteChange<'_>,
    subject: Subject,
    whole_past: &'a [Stretch],
    symptom: Symptom,
) -> &'a [Stretch] {
    let past = past::cut_at_last_turn(whole_past, symptom);
    let serves_route = |peer: &NodeRoutes<'_>| !peer.spans(subject).is_empty();
    if past::is_stray(past, symptom) && change.peers.iter().any(serves_route) {
        whole_past
    } else {
        past
    }
}

fn sum(spans: &[Span]) -> RouteCounts {
    spans.iter().map(|span| span.counts).sum()
}

fn is_drastic(share: Share, base: Share) -> bool {
    let rise = share.rise_over(base);
    // A share that was high already cannot rise by much, so also compare the spared answers.
    let spared = 1.0 - share.ratio();
    let spared_before = 1.0 - base.ratio();
    let are_few_spared = rise > 0.0 && spared <= DRASTIC * spared_before;
    rise >= DRASTIC || are_few_spared
}

/// The answers that decide about one symptom. The peers count as one sample.
struct Evidence<'a> {
    change: RouteChange<'a>,
    subject: Subject,
    symptom: Symptom,
    /// The node's answers since the change, and their sum.
    spans: &'a [Span],
    since: RouteCounts,
    whole_past: &'a [Stretch],
    /// The past since the symptom's share last turned, and its sum.
    past: &'a [Stretch],
    before: Stretch,
    peers_before: RouteCounts,
    peers_since: RouteCounts,
}

impl<'a> Evidence<'a> {
    /// Returns `None` if the node's own past rules a drastic rise out.
    fn collect(
        change: RouteChange<'a>,
        subject: Subject,
        symptom: Symptom,
        spans: &'a [Span],
        whole_past: &'a [Stretch],
    ) -> Option<Self> {
        let since = sum(spans);
        let past = select_own_past(change, subject, whole_past, symptom);
        let before = Stretch::sum(past);
        if !is_drastic(symptom.share_in(since), symptom.share_in(before.counts)) {
            return None;
        }

        let mut peers_before = RouteCounts::default();
        let mut peers_since = RouteCounts::default();
        for peer in change.peers {
            let no_excluded_periods = &[];
            let past = past::collect(*peer, subject, change.at, no_excluded_periods);
            peers_before += Stretch::sum(past::cut_at_last_turn(&past, symptom)).counts;

            // A peer's span may reach across the change. Without the symptom, it could be from
            // before an outage, so it does not count.
            let from = peer.node_time(change.from);
            for span in peer.spans(subject).iter().filter(|span| span.last > from) {
                if span.first > from || symptom.share_in(span.counts).hits > 0 {
                    peers_since += span.counts;
                }
            }
        }
        Some(Self {
            change,
            subject,
            symptom,
            spans,
            since,
            whole_past,
            past,
            before,
            peers_before,
            peers_since,
        })
    }

    fn share(&self, counts: RouteCounts) -> Share {
        self.symptom.share_in(counts)
    }

    fn judge(&self, comparisons: f64) -> Option<Finding> {
        if self.find_chance(self.since) > SUSPECT_CHANCE / comparisons || !self.is_worse() {
            return None;
        }

        let certainty = if self.has_other_cause() {
            Certainty::Explained
        } else if self.is_clear(comparisons) {
            Certainty::Clear
        } else {
            Certainty::Suspected
        };
        Some(Finding {
            harm: self.symptom.harm_in(self.since),
            certainty,
            patience: self.choose_patience(),
            figures: self
                .symptom
                .describe(self.since, self.before.counts, self.peers_since),
        })
    }

    /// Step 3 of this module's header.
    fn has_other_cause(&self) -> bool {
        let is_shared_outage = self.is_shared_by_peers() && self.has_risen_on_peers();
        is_shared_outage || self.may_be_omitted_by_peer() || self.is_fix()
    }

    /// Steps 2, 4 and 5 of this module's header.
    fn is_clear(&self, comparisons: f64) -> bool {
        let spans = self.select_comparable_spans();
        let answers = sum(spans);
        let max_chance = CLEAR_CHANCE / comparisons / self.count_tries();
        let is_beyond_chance = self.find_chance(answers) <= max_chance;
        if !is_beyond_chance || !self.affects_usual_clients() {
            return false;
        }
        let stands_out = !self.is_shared_by_peers() && self.is_above_peers(answers);
        stands_out && self.is_lasting(spans) && self.outlasts_warm_up()
    }

    /// Chooses how long a suspicion extends the watch; `OfRoute` is the longer wait. A stray answer
    /// or a single burst is not worth it.
    fn choose_patience(&self) -> Patience {
        let until = self.change.node.report.timeline.until;
        let mut recent_spans = self
            .spans
            .iter()
            .filter(|span| until.since(span.last) < STALE_MS);
        let goes_on = recent_spans.any(|span| self.share(span.counts).hits > 0);
        if goes_on && self.share(self.since).hits > 1 {
            Patience::OfRoute
        } else {
            Patience::OfNode
        }
    }

    /// The chance of `sample` if nothing has changed. The peers' past adds weight to the node's
    /// own, unless the node's clients always fared worse.
    fn find_chance(&self, sample: RouteCounts) -> f64 {
        let sample = self.share(sample);
        let own = self.share(self.before.counts);
        let peers: RouteCounts = [self.peers_before, self.peers_since].into_iter().sum();
        let pooled = self.share([peers, self.before.counts].into_iter().sum());

        let own_chance = find_chance(sample, own);
        if own.is_significantly_above(self.share(peers), Significance::Weak)
            || !is_drastic(sample, pooled)
        {
            return own_chance;
        }
        own_chance.min(find_chance(sample, pooled))
    }

    /// How many tries chance has had to produce such a rise. A symptom that has spared no request
    /// since the change had only one.
    fn count_tries(&self) -> f64 {
        if self.spares_no_request() {
            1.0
        } else {
            JUDGEMENTS
        }
    }

    /// Whether the symptom has spared none of the requests that it could affect.
    fn spares_no_request(&self) -> bool {
        match self.symptom {
            Symptom::ServerErrors | Symptom::Rejections => self.since.successes == 0,
            Symptom::Admissions => self.since.denials == 0,
            Symptom::Slow { .. } => self.share(self.since).hits >= self.since.successes.into(),
        }
    }

    /// Whether slowness remains, and only on this node, without the answers from cold caches.
    fn outlasts_warm_up(&self) -> bool {
        let Symptom::Slow { limit_ms, .. } = self.symptom else {
            return true;
        };
        let change = RouteChange {
            from: self.change.from.plus_ms(COLD_CACHE_MS),
            ..self.change
        };
        let spans = select_spans_since(change, self.subject);
        let Some(warm) = Self::collect(change, self.subject, self.symptom, spans, self.whole_past)
        else {
            return false;
        };
        // If peers are slow too, chance decides which answers exceed the bound.
        let peers_ms = warm.peers_since.mean_time_ms().unwrap_or_default();
        let limit_ms = limit_ms.max(find_slow_limit_ms(peers_ms as f64) as u64);
        let is_slow = warm.since.mean_time_ms().is_some_and(|ms| ms >= limit_ms);
        is_slow && !warm.is_shared_by_peers() && warm.is_lasting(warm.select_comparable_spans())
    }

    /// Whether the rise outlasts the first moments, and is not fading.
    fn is_lasting(&self, spans: &[Span]) -> bool {
        let has_hits = |span: &&Span| self.share(span.counts).hits > 0;
        let (Some(oldest), Some(newest)) =
            (spans.iter().find(has_hits), spans.iter().rfind(has_hits))
        else {
            return false;
        };
        let whole = self.share(sum(spans));
        if whole.hits < MIN_ROUTE_ANSWERS || newest.last.since(oldest.first) < LASTING_MS {
            return false;
        }

        // The rise is fading if the latest answers show only a small part of it.
        let window_start = newest.last.minus_ms(RECENT_WINDOW_MS);
        let mut recent = RouteCounts::default();
        for span in spans.iter().rev() {
            if span.last < window_start && recent.answers() >= MIN_ROUTE_ANSWERS {
                break;
            }
            recent += span.counts;
        }
        let base = self.share(self.before.counts);
        let recent = self.share(recent);
        recent.hits > 1 && recent.rise_over(base) > whole.rise_over(base) / FADING_DIVISOR
    }
}
