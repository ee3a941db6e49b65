//! Compares a rise on a route with the same route on the *peers*, which did not get the change.
//!
//! `hits` are the answers with the symptom in question, such as 5xx. A `Span` sums a run of answers
//! from the time `first` to `last`. An agent with many routes omits the small ones from its report,
//! unless their answers have changed.
//!
//! The [`TestedRequests`] selects the requests, usually those of one route. The [`Evidence`] counts
//! their answers `before` and `since` the change, on the node and on its peers.
//!
//! "Before" ends at `change.at`, when the change was made. "Since" begins at `change.from`, which
//! is later if the node served the change only later, or if only recent answers are judged.

use kctl_protocol::routes::{RouteCounts, Span};
use kctl_protocol::statistics::Significance;
use kctl_protocol::time::Timestamp;

use super::{Evidence, JUDGEMENTS};
use crate::traffic::verdict::finding::Harm;
use crate::traffic::verdict::routes::fisher::find_chance;
use crate::traffic::verdict::routes::past::{self, Stretch};
use crate::traffic::verdict::routes::symptom::Symptom;
use crate::traffic::verdict::routes::{NodeRoutes, RouteChange, TestedRequests};
use crate::traffic::verdict::shares::{self, PEER_GRACE_MS};

/// The highest p-value at which the node counts as worse than its peers.
const MAX_P_VALUE: f64 = 5e-3;
/// A symptom that hits every request on the node needs at least this many hits to count.
const MIN_HITS_ON_NODE: u64 = 4;
/// This many answers without the symptom on the peers then rule out a common cause.
const MIN_SPARED_ON_PEERS: u64 = 2;
/// Peers that seldom serve a route get this long to show an outage of its upstream.
const RARE_PEER_GRACE_MS: u64 = 25_000;
/// The node's answers wait at most this long for those of a peer with a buffered log.
const MAX_PEER_LAG_MS: u64 = 11_000;

/// Sums the peers' answers before the change, back to where the symptom's share last rose or fell.
pub(super) fn sum_before(
    change: RouteChange<'_>,
    tested: TestedRequests,
    symptom: Symptom,
) -> RouteCounts {
    let mut total = RouteCounts::default();
    for peer in change.peers {
        let no_excluded_periods = &[];
        let past = past::collect(*peer, tested, change.at, no_excluded_periods);
        total += Stretch::sum(past::cut_at_last_turn(&past, symptom)).counts;
    }
    total
}

/// Sums the peers' answers since the change.
pub(super) fn sum_since(
    change: RouteChange<'_>,
    tested: TestedRequests,
    symptom: Symptom,
) -> RouteCounts {
    let mut total = RouteCounts::default();
    for peer in change.peers {
        // Spans are timed by the peer's clock, but the change by the leader's.
        let from = peer.node_time(change.from);
        for span in peer.spans(tested).iter().filter(|span| span.last > from) {
            // A span that began before the change counts only if it has hits. Good answers in it
            // could be from before an outage.
            if span.first > from || symptom.share_in(span.counts).hits > 0 {
                total += span.counts;
            }
        }
    }
    total
}

impl<'a> Evidence<'a> {
    /// Whether the peers show the rise too, so that the change is not its cause.
    pub(super) fn is_shared_by_peers(&self) -> bool {
        let rise = self
            .share(self.since)
            .rise_over(self.share(self.before.counts));
        let no_margin = 0.0;
        shares::is_shared_by_peers(
            rise,
            self.share(self.peers_before),
            self.share(self.peers_since),
            no_margin,
        )
    }

    pub(super) fn has_risen_on_peers(&self) -> bool {
        self.share(self.peers_since)
            .is_significantly_above(self.share(self.peers_before), Significance::Weak)
    }

    /// Whether a peer may have the same trouble without reporting it. That happens in a large
    /// outage, when even the routes with changed answers are too many to list (`omits_changes`).
    pub(super) fn may_be_omitted_by_peer(&self) -> bool {
        let mut peers = self.change.peers.iter();
        peers.any(|peer| peer.watched.omits_changes && self.is_omitted_by(peer))
    }

    fn is_omitted_by(&self, peer: &NodeRoutes<'_>) -> bool {
        peer.watched.omits_routes && peer.spans(self.tested).is_empty()
    }

    /// The node's spans up to the time that all peers have reported on. A peer's next report may
    /// show the same trouble.
    pub(super) fn select_comparable_spans(&self) -> &'a [Span] {
        let node = self.change.node;
        let peer_ends = self.change.peers.iter().map(NodeRoutes::complete_until);
        let common_end = peer_ends.fold(node.measured_at, Timestamp::min);
        // Do not wait for a peer that lags further behind than this.
        let earliest_end = node.measured_at.minus_ms(MAX_PEER_LAG_MS);
        let end = node.node_time(common_end.max(earliest_end));
        &self.spans[..self.spans.partition_point(|span| span.last <= end)]
    }

    /// Whether the node does worse than its peers at the same time. Here and below, `sample` sums
    /// the node's answers in [`Self::select_comparable_spans`].
    pub(super) fn is_above_peers(&self, sample: RouteCounts) -> bool {
        let peers = self.change.peers;
        let may_be_outage = self.symptom.harm_in(sample) == Harm::UpstreamErrors;
        if peers.is_empty() {
            // No peer can rule out an outage of the upstream. So such errors count only if they
            // have hit every request since the change.
            return !may_be_outage || self.spares_no_request();
        }
        if self.differs_from_peers_beyond_chance(sample) {
            return true;
        }

        // The test has not decided, so a possible outage is not blamed on the change. But if all
        // peers omit the route, its answers have not changed there, and so there is no outage.
        let is_omitted_by_all = peers.iter().all(|peer| self.is_omitted_by(peer));
        if may_be_outage && !is_omitted_by_all {
            return false;
        }
        self.hits_all_here_but_spares_peers(sample) || self.hits_all_here_after_grace(sample)
    }

    /// Whether the symptom hits every request here, while the peers answer as usual. A common cause
    /// would hit all of their requests too, so a few answers without the symptom rule it out.
    fn hits_all_here_but_spares_peers(&self, sample: RouteCounts) -> bool {
        let on_node = self.share(sample);
        let Some(oldest) = self.spans.first() else {
            return false;
        };
        let node = self.change.node;
        // Count the peers' answers from the node's first answer since the change. `timeline.until`
        // and `measured_at` are both the time of the report, by the node's and the leader's clock.
        let first_answer_age_ms = node.report.timeline.until.since(oldest.first);
        let meanwhile = RouteChange {
            from: node.measured_at.minus_ms(first_answer_age_ms),
            ..self.change
        };
        let on_peers = self.share(sum_since(meanwhile, self.tested, self.symptom));
        let are_peers_as_usual = match self.symptom {
            Symptom::ServerErrors | Symptom::Rejections | Symptom::Redirects => {
                self.share(self.peers_since).hits == 0
            }
            // The node admits clients that it used to deny, so the peers must still deny them.
            Symptom::Admissions => self.do_peers_deny(),
            Symptom::Slow { .. } => false,
        };
        on_node.hits == on_node.total
            && on_node.hits >= MIN_HITS_ON_NODE
            && on_peers.total - on_peers.hits >= MIN_SPARED_ON_PEERS
            && are_peers_as_usual
    }

    fn differs_from_peers_beyond_chance(&self, sample: RouteCounts) -> bool {
        let on_peers = self.share(self.peers_since);
        let is_new_on_peers = on_peers.hits > 0 && self.share(self.peers_before).hits == 0;
        // The leader repeats this test about `JUDGEMENTS` times in a watch. Each try may be a false
        // alarm, so they share the limit (Bonferroni). `count_tries` lowers that to 1 if no request
        // was spared. That is too lenient if a peer shows the first sign of a shared outage.
        let tries = if is_new_on_peers {
            JUDGEMENTS
        } else {
            self.count_tries()
        };
        find_chance(self.share(sample), on_peers) <= MAX_P_VALUE / tries
    }

    /// Whether to blame the change although the peers have hardly any requests on the route. After
    /// a grace period, it is enough that every request here has had the symptom: an outage would
    /// hardly begin at the very moment of the change.
    fn hits_all_here_after_grace(&self, sample: RouteCounts) -> bool {
        let watched_ms = self.change.node.measured_at.since(self.change.from);
        let on_peers = self.share(self.peers_since);
        let is_unused_on_peers = on_peers.total == 0 && self.share(self.peers_before).total == 0;
        if is_unused_on_peers {
            // This tests all answers since the change, and ignores those that the symptom could
            // not affect. For 5xx, a mix of 500 and 404 passes, because no request has succeeded.
            return watched_ms >= PEER_GRACE_MS && self.spares_no_request();
        }

        // The peers serve the route, so wait longer, and test only `sample`, whose time they have
        // reported on. Each answer in it must be a hit: the mix of 500 and 404 does not pass.
        let on_node = self.share(sample);
        let hits_all_and_only_here = on_node.hits == on_node.total && on_peers.hits == 0;
        watched_ms >= RARE_PEER_GRACE_MS && hits_all_and_only_here
    }
}
