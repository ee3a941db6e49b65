//! Finds a drastic rise in the share of a route's answers that have a [`Symptom`].
//!
//! It compares a node's answers (Kong's responses) `before` a change with those `since`:
//!
//! 1. **Size.** The share must have risen drastically over the route's own [`past`].
//! 2. **Chance.** The more routes are compared, the less likely the rise must be by chance.
//! 3. **Other causes.** It is `Explained` if peers have it too, or if the new release admits
//!    clients that the former one denied by mistake.
//! 4. **Clients.** The same clients must get other answers. A bot that comes or goes is no harm.
//! 5. **Peers and duration.** A rise that stands out from the peers and lasts is `Clear`.
//!
//! `hits` are the answers with the symptom in question, such as 5xx. `denials` are 401 and 403. A
//! `Span` sums a run of answers from the time `first` to `last`, and a `Stretch` has only a sum and
//! its duration. *Peers* are nodes that did not get the change.

mod clients;
mod duration;
mod peers;

use kctl_protocol::routes::{RouteCounts, Span};
use kctl_protocol::statistics::{Share, Significance};

use super::fisher::find_chance;
use super::past::{self, Stretch};
use super::symptom::{Symptom, is_lockout};
use super::{NodeRoutes, RouteChange, TestedRequests};
use crate::traffic::verdict::finding::{Certainty, Harm, TrafficFinding};

/// Fewer answers of a route than this prove nothing, before a change or after it.
pub const MIN_ROUTE_ANSWERS: u64 = 3;
/// A rise is drastic if the share grows by this much, as from 5% to 30%.
pub const DRASTIC: f64 = 0.25;
/// It is also drastic if the share without the symptom shrinks by this factor, as from 20% to 5%.
const DRASTIC_REMAINDER: f64 = 0.25;
/// A rise is suspected if it is at most this likely by chance, over all routes together.
const SUSPECT_CHANCE: f64 = 0.1;
/// The same for a clear rise.
const CLEAR_CHANCE: f64 = 5e-4;
/// About how often the leader judges a route while it watches one change.
const JUDGEMENTS: f64 = 50.0;
/// A worker that is late with the change may give successes for this long.
const LATE_SUCCESS_MS: u64 = 1_000;
/// After that, a lock-out has no success for this long. Less may only miss a quiet client.
const LOCKOUT_MS: u64 = 4_000;

/// Looks for each symptom in `tested`: a route, a sum of routes or the node. `comparisons` is
/// the number of such tests, each of which could find a rise by chance.
pub(super) fn find_rises(
    change: RouteChange<'_>,
    tested: TestedRequests,
    comparisons: u64,
) -> Vec<TrafficFinding> {
    let spans = select_spans_since(change, tested);
    if spans.is_empty() {
        return Vec::new();
    }
    let since = sum(spans);
    // Most routes have only quick successes. That can be harm only where requests were denied.
    if has_only_quick_successes(since) && !has_any_denial(change.node.spans(tested)) {
        return Vec::new();
    }
    // The answers before the change, but not from the time of earlier changes that were reverted.
    let whole_past = past::collect(change.node, tested, change.at, change.reverted);

    list_symptoms(change, tested, since, &whole_past)
        .into_iter()
        .filter(|symptom| symptom.share_in(since).hits > 0)
        .filter_map(|symptom| Evidence::collect(change, tested, symptom, spans, &whole_past))
        .filter_map(|evidence| {
            let finding = evidence.judge(comparisons as f64)?;
            let lockout = evidence.find_lockout(&finding);
            // A whole node's rise of 4xx has its own test.
            let is_tested_here = tested != TestedRequests::Node || finding.harm != Harm::Rejections;
            Some([is_tested_here.then_some(finding), lockout])
        })
        .flatten()
        .flatten()
        .collect()
}

fn has_only_quick_successes(counts: RouteCounts) -> bool {
    // `slower[n]` counts the answers that took longer than the nth of several rising bounds.
    let above_lowest_time_bound = counts.slower[0];
    u64::from(counts.successes) == counts.answers()
        && counts.redirects == 0
        && above_lowest_time_bound == 0
}

fn has_any_denial(spans: &[Span]) -> bool {
    spans.iter().any(|span| span.counts.denials > 0)
}

/// The answers that count as the change's. They begin at `change.from`, which can be later than the
/// change itself (`change.at`), for example when all workers had it.
fn select_spans_since(change: RouteChange<'_>, tested: TestedRequests) -> &[Span] {
    let from = change.node.node_time(change.from);
    let spans = change.node.spans(tested);
    &spans[spans.partition_point(|span| span.first <= from)..]
}

fn list_symptoms(
    change: RouteChange<'_>,
    tested: TestedRequests,
    since: RouteCounts,
    past: &[Stretch],
) -> Vec<Symptom> {
    let before = Stretch::sum(past).counts;
    let mut symptoms = Vec::new();
    // The 5xx of a whole node have their own test.
    if tested != TestedRequests::Node {
        symptoms.push(Symptom::ServerErrors);
    }
    // A node that cannot tell its routes apart counts as one.
    if tested != TestedRequests::Node || !change.node.are_known() {
        symptoms.extend([Symptom::Rejections, Symptom::Redirects]);
    }
    // `Admissions` are requests that pass although they used to be denied. Do not test the total:
    // there, a fix for one configuration would look like denials that vanish.
    if matches!(tested, TestedRequests::Route(_) | TestedRequests::Pool(_)) && before.denials > 0 {
        symptoms.push(Symptom::Admissions);
    }
    symptoms.extend(Symptom::find_slowness(before, since));
    symptoms
}

/// Selects the node's answers from before the change that the new ones are compared with.
///
/// Normally these begin where the symptom's share last rose or fell, so that an outage from before
/// the change is not blamed on it. But one or two stray errors may be no outage. If peers serve the
/// route, they would reveal a real one, so the whole past is used then.
fn select_own_past<'a>(
    change: RouteChange<'_>,
    tested: TestedRequests,
    whole_past: &'a [Stretch],
    symptom: Symptom,
) -> &'a [Stretch] {
    let since_share_moved = past::cut_at_last_turn(whole_past, symptom);
    let serves_route = |peer: &NodeRoutes<'_>| !peer.spans(tested).is_empty();
    if past::is_stray(since_share_moved, symptom) && change.peers.iter().any(serves_route) {
        whole_past
    } else {
        since_share_moved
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
    let are_few_spared = rise > 0.0 && spared <= DRASTIC_REMAINDER * spared_before;
    rise >= DRASTIC || are_few_spared
}

/// The answers that decide about one symptom. The peers count as one sample.
struct Evidence<'a> {
    change: RouteChange<'a>,
    tested: TestedRequests,
    symptom: Symptom,
    /// The node's answers since the change, and their sum.
    spans: &'a [Span],
    since: RouteCounts,
    /// All of the node's answers before the change, newest first.
    whole_past: &'a [Stretch],
    /// The baseline: the newest part of `whole_past` (see [`select_own_past`]), and its sum.
    past: &'a [Stretch],
    before: Stretch,
    peers_before: RouteCounts,
    peers_since: RouteCounts,
}

impl<'a> Evidence<'a> {
    /// Returns `None` if the node's own past rules a drastic rise out.
    fn collect(
        change: RouteChange<'a>,
        tested: TestedRequests,
        symptom: Symptom,
        spans: &'a [Span],
        whole_past: &'a [Stretch],
    ) -> Option<Self> {
        let since = sum(spans);
        let past = select_own_past(change, tested, whole_past, symptom);
        let before = Stretch::sum(past);
        if !is_drastic(symptom.share_in(since), symptom.share_in(before.counts)) {
            return None;
        }

        Some(Self {
            change,
            tested,
            symptom,
            spans,
            since,
            whole_past,
            past,
            before,
            peers_before: peers::sum_before(change, tested, symptom),
            peers_since: peers::sum_since(change, tested, symptom),
        })
    }

    fn share(&self, counts: RouteCounts) -> Share {
        self.symptom.share_in(counts)
    }

    fn judge(&self, comparisons: f64) -> Option<TrafficFinding> {
        let may_be_chance = self.find_p_value(self.since) > SUSPECT_CHANCE / comparisons;
        // A symptom that only replaces other bad answers makes nothing worse.
        if may_be_chance || !self.is_worse() {
            return None;
        }

        let certainty = if self.has_other_cause() {
            Certainty::Explained
        } else if self.is_clear(comparisons) {
            Certainty::Clear
        } else {
            Certainty::Suspected
        };
        Some(TrafficFinding {
            harm: self.symptom.harm_in(self.since),
            certainty,
            // For how long a mere suspicion extends the watch.
            patience: self.choose_patience(),
            tested: self.tested,
            figures: self
                .symptom
                .describe(self.since, self.before.counts, self.peers_since),
        })
    }

    /// Whether the `rejections` leave no success.
    fn find_lockout(&self, rejections: &TrafficFinding) -> Option<TrafficFinding> {
        let node = self.change.node;
        let from = self.change.from.plus_ms(LATE_SUCCESS_MS);
        let counts = node.series(self.tested)?.since(node.node_time(from));
        if rejections.harm != Harm::Rejections || !is_lockout(self.symptom.recount(counts)) {
            return None;
        }
        let has_lasted = node.complete_until().since(from) >= LOCKOUT_MS;
        let limit = if has_lasted && counts.answers() >= MIN_ROUTE_ANSWERS {
            Certainty::Clear
        } else {
            Certainty::Suspected
        };
        Some(TrafficFinding {
            harm: Harm::LockOut,
            certainty: rejections.certainty.min(limit),
            ..rejections.clone()
        })
    }

    /// Whether an outage that peers have too, or a fix, explains the rise.
    fn has_other_cause(&self) -> bool {
        let is_shared_outage = self.is_shared_by_peers() && self.has_risen_on_peers();
        // In a large outage, a peer has too many affected routes to report them all.
        is_shared_outage || self.may_be_omitted_by_peer() || self.is_fix()
    }

    /// Whether the rise is beyond chance, hits the usual clients, is absent on peers, and lasts.
    fn is_clear(&self, comparisons: f64) -> bool {
        let spans = self.select_comparable_spans();
        let answers = sum(spans);
        // Each route and each try could raise a false alarm, so they share the limit (Bonferroni).
        let max_chance = CLEAR_CHANCE / comparisons / self.count_tries();
        let is_beyond_chance = self.find_p_value(answers) <= max_chance;
        if !is_beyond_chance || !self.affects_usual_clients() {
            return false;
        }
        let stands_out = !self.is_shared_by_peers() && self.is_above_peers(answers);
        stands_out && self.is_lasting(spans) && self.outlasts_warm_up()
    }

    /// The chance of `sample` if nothing has changed (its p-value).
    fn find_p_value(&self, sample: RouteCounts) -> f64 {
        let sample = self.share(sample);
        let own_past = self.share(self.before.counts);
        let against_own_past = find_chance(sample, own_past);

        // Adding the peers' answers to the node's past gives a larger base, and so a surer result.
        // That is fair only if this node did not fare worse than they do to begin with.
        let on_peers: RouteCounts = [self.peers_before, self.peers_since].into_iter().sum();
        let pooled = self.share([on_peers, self.before.counts].into_iter().sum());
        let was_like_peers =
            !own_past.is_significantly_above(self.share(on_peers), Significance::Weak);
        if was_like_peers && is_drastic(sample, pooled) {
            against_own_past.min(find_chance(sample, pooled))
        } else {
            against_own_past
        }
    }

    /// How many opportunities there were for a false alarm: usually one for each time that the
    /// leader judges the route. But there is only one if no request since the change was spared,
    /// because a single spared request ends that for good.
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
            Symptom::ServerErrors | Symptom::Rejections | Symptom::Redirects => {
                self.symptom.recount(self.since).successes == 0
            }
            Symptom::Admissions => self.since.denials == 0,
            // Times are not counted by status, so test for as many slow answers as successes.
            Symptom::Slow { .. } => self.share(self.since).hits >= self.since.successes.into(),
        }
    }
}
