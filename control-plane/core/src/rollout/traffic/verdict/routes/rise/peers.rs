//! Compares a rise on a route with the same route on the *peers*, which did not get the change.

use kctl_shared::routes::{RouteCounts, Span};
use kctl_shared::statistics::Significance;
use kctl_shared::time::Timestamp;

use super::{Evidence, JUDGEMENTS};
use crate::rollout::traffic::verdict::finding::Harm;
use crate::rollout::traffic::verdict::routes::NodeRoutes;
use crate::rollout::traffic::verdict::routes::fisher::find_chance;
use crate::rollout::traffic::verdict::shares::{self, PEER_GRACE_MS};

/// Peers may have missed an outage with at most this chance. Outages are rare to begin with.
const PEER_CHANCE: f64 = 5e-3;
/// Peers that seldom serve a route get this long to show an outage of its upstream.
const RARE_PEER_GRACE_MS: u64 = 25_000;
/// The node's answers wait at most this long for those of a peer with a buffered log.
const MAX_PEER_LAG_MS: u64 = 11_000;

impl<'a> Evidence<'a> {
    pub(super) fn is_shared_by_peers(&self) -> bool {
        let rise = self
            .share(self.since)
            .rise_over(self.share(self.before.counts));
        shares::is_shared_by_peers(
            rise,
            self.share(self.peers_before),
            self.share(self.peers_since),
            0.0,
        )
    }

    pub(super) fn has_risen_on_peers(&self) -> bool {
        self.share(self.peers_since)
            .is_significantly_above(self.share(self.peers_before), Significance::Weak)
    }

    /// A peer that cannot even list all its troubled routes has a large outage.
    pub(super) fn may_be_omitted_by_peer(&self) -> bool {
        let mut peers = self.change.peers.iter();
        peers.any(|peer| peer.watched.omits_changes && self.is_omitted_by(peer))
    }

    fn is_omitted_by(&self, peer: &NodeRoutes<'_>) -> bool {
        peer.watched.omits_routes && peer.spans(self.subject).is_empty()
    }

    /// The node's spans up to the time that all peers have reported on. A peer's next report may
    /// show the same trouble.
    pub(super) fn select_comparable_spans(&self) -> &'a [Span] {
        let node = self.change.node;
        let peer_ends = self.change.peers.iter().map(NodeRoutes::complete_until);
        let common_end = peer_ends.fold(node.measured_at, Timestamp::min);
        let end = node.node_time(common_end.max(node.measured_at.minus_ms(MAX_PEER_LAG_MS)));
        &self.spans[..self.spans.partition_point(|span| span.last <= end)]
    }

    /// Whether the node does worse than its peers at the same time. Peers with hardly any requests
    /// on the route only delay the verdict, if the symptom is complete: an outage would hardly
    /// begin at the very moment of the change.
    pub(super) fn is_above_peers(&self, sample: RouteCounts) -> bool {
        let is_from_upstream = self.symptom.harm_in(sample) == Harm::UpstreamErrors;
        if self.change.peers.is_empty() {
            return !is_from_upstream || self.is_complete();
        }
        let share = self.share(sample);
        let peers = self.share(self.peers_since);
        // A symptom that is new on a peer may be the first sign of a shared outage.
        let is_new_on_peers = peers.hits > 0 && self.share(self.peers_before).hits == 0;
        let tries = if is_new_on_peers {
            JUDGEMENTS
        } else {
            self.count_tries()
        };
        if find_chance(share, peers) <= PEER_CHANCE / tries {
            return true;
        }
        // A peer lists a small route among many only if its answers have changed.
        let is_omitted = self
            .change
            .peers
            .iter()
            .all(|peer| self.is_omitted_by(peer));
        if is_from_upstream && !is_omitted {
            return false;
        }
        let watched_ms = self.change.node.measured_at.since(self.change.from);
        if peers.total == 0 && self.share(self.peers_before).total == 0 {
            return watched_ms >= PEER_GRACE_MS && self.is_complete();
        }
        watched_ms >= RARE_PEER_GRACE_MS && share.hits == share.total && peers.hits == 0
    }
}
