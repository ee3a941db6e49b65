//! Decides how certain it is that a change has caused a rise in a node's share of errors.
//!
//! The rise is `Explained` if the *peers*, which did not get the change, have it too. It is `Clear`
//! if it is beyond chance, stands out from the peers, and lasts. Otherwise it is `Suspected`.
//!
//! A [`Share`] is a number of errors (`hits`) among a `total` of answers, and a *baseline* is the
//! usual share. A [`Significance`] says how surely chance must be ruled out: `Waived` (not at all),
//! `Weak`, `Strong` or `Conclusive`.

use kctl_protocol::statistics::{Share, Significance};

use super::{ErrorClass, FADING_DIVISOR, PEER_GRACE_MS, RECENT_WINDOW_MS, is_shared_by_peers};
use crate::traffic::verdict::change::{MIN_BASELINE_ANSWERS, NodeChangeTraffic};
use crate::traffic::verdict::finding::Certainty;

/// Fewer errors prove nothing, whatever their share.
const MIN_ERRORS_TO_PROVE: u64 = 5;
/// A rise of 20 percentage points needs only weak evidence, if the peers stay without errors.
const LARGE_RISE: f64 = 0.2;

/// The shares that decide how certain a rise is. The peers count as one sample.
pub(super) struct Evidence<'a> {
    /// The traffic of the node and its peers. Answers count as since the change from `change.from`.
    pub change: NodeChangeTraffic<'a>,
    pub class: ErrorClass,
    /// A smaller rise on the node does not count. For the peers, the margin of `class` applies.
    pub margin: f64,
    pub baseline: Share,
    /// The node's share since the change.
    pub since: Share,
    /// The same, but only up to the time that all peers have reported on. Only this can make a rise
    /// clear, because a peer's next report may show the same trouble.
    pub comparable: Share,
    pub peers_baseline: Share,
    pub peers_since: Share,
}

impl Evidence<'_> {
    pub(super) fn judge(&self) -> Certainty {
        if self.is_explained_by_peers() {
            Certainty::Explained
        } else if self.is_conclusive() && self.is_above_peers() && self.is_lasting() {
            Certainty::Clear
        } else {
            Certainty::Suspected
        }
    }

    fn is_explained_by_peers(&self) -> bool {
        let rise = self.since.rise_over(self.baseline);
        is_shared_by_peers(
            rise,
            self.peers_baseline,
            self.peers_since,
            self.class.margin(),
        )
    }

    /// Whether chance is ruled out as the cause of the rise over the baseline.
    fn is_conclusive(&self) -> bool {
        self.comparable.hits >= MIN_ERRORS_TO_PROVE
            && self
                .comparable
                .exceeds(self.baseline, self.margin, Significance::Conclusive)
    }

    /// Whether the node does significantly worse than its peers at the same time. Peers with few
    /// requests may show no error merely by chance.
    fn is_above_peers(&self) -> bool {
        // Nodes may have different clients. If this node had more errors than its peers before the
        // change, expect the same gap now.
        let usual_gap = self.baseline.rise_over(self.peers_baseline).max(0.0);
        let Share { hits, total } = self.peers_since;
        let added_hits = (usual_gap * total as f64) as u64;
        let expected = Share {
            hits: (hits + added_hits).min(total),
            total,
        };

        self.comparable
            .is_significantly_above(expected, self.choose_significance_against_peers())
    }

    /// Chooses how sure it must be that the node does worse than its peers.
    fn choose_significance_against_peers(&self) -> Significance {
        if self.change.peers.is_empty() {
            return Significance::Waived;
        }
        // Any error on a peer may be the first sign of a shared outage.
        if self.peers_since.hits > 0 {
            return Significance::Conclusive;
        }
        let all_reported_until = self.change.comparable_history().until;
        let compared_ms = all_reported_until.since(self.change.from);
        // Peers with few requests need some time to show a shared outage.
        if compared_ms < PEER_GRACE_MS {
            return Significance::Strong;
        }

        // They have had that time. From now on, their lack of traffic must not hide a bad change.
        if self.peers_since.total < MIN_BASELINE_ANSWERS {
            Significance::Waived
        } else if self.comparable.ratio() > self.baseline.ratio() + LARGE_RISE {
            Significance::Weak
        } else {
            Significance::Strong
        }
    }

    /// Whether the rise shows both before and within the last `RECENT_WINDOW_MS`, unlike a single
    /// hiccup. The recent rise may be smaller than the whole one, by less than `FADING_DIVISOR`.
    fn is_lasting(&self) -> bool {
        let history = self.change.comparable_history();
        let window_start = history.until.minus_ms(RECENT_WINDOW_MS);
        let earlier = self
            .class
            .share_in(history.up_to(window_start).since(self.change.from));
        let recent = self.class.share_in(history.last(RECENT_WINDOW_MS));

        let whole_rise = self.comparable.rise_over(self.baseline);
        let has_not_faded = recent.rise_over(self.baseline) > whole_rise / FADING_DIVISOR;
        earlier.exceeds(self.baseline, self.margin, Significance::Weak) && has_not_faded
    }
}
