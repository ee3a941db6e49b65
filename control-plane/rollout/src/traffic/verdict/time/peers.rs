//! Compares a node that is slow since a change with its *peers*, which did not get the change.
//!
//! If a peer has slowed down too, the change is not blamed. A *baseline* is a node's traffic before
//! the time `at` of the change. `readings` are Kong's answers when the agent asks how many requests
//! are in flight.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::History;

use super::baseline::{Baseline, LongLivedConnections, MIN_BASELINE_REQUESTS, SLOWDOWN_FACTOR};
use super::estimate::{find_lowest_reading, is_measured, latency_ms};
use super::windows::{WINDOW_MS, measure_previous_window};
use crate::traffic::verdict::change::{NodeChangeTraffic, measure_baseline};

/// A peer explains the slowness if its latency rose by this part of the rise on the changed node.
const SHARED_PART_OF_RISE: f64 = 0.2;
/// With few requests, the estimates of two nodes differ widely. So a peer also explains the
/// slowness if its latency rose by [`SLOWDOWN_FACTOR`] and by this much.
const CLEAR_PEER_RISE_MS: f64 = 300.0;

/// Whether this Kong hangs while those of all peers answer. Slow peers cannot explain that.
pub(super) fn is_hanging_alone(change: NodeChangeTraffic<'_>, baseline: &Baseline) -> bool {
    // The comparable history ends at the time that all peers have reported on.
    let last_window = change.comparable_history().last(WINDOW_MS);
    let answers_its_agent = |peer: &History<'_>| peer.last(WINDOW_MS).readings > 0;
    baseline.is_hanging(last_window) && change.peers.iter().all(answers_its_agent)
}

/// How the latency of one node has changed.
#[derive(Clone, Copy)]
pub(super) struct LatencyRise {
    /// The latency that the rise starts from. For a peer, it may be from after the change.
    pub(super) earlier_ms: f64,
    pub(super) now_ms: f64,
}

impl LatencyRise {
    fn added_ms(self) -> f64 {
        self.now_ms - self.earlier_ms
    }

    pub(super) fn is_explained_by(self, peer: Self) -> bool {
        let is_shared = peer.added_ms() >= SHARED_PART_OF_RISE * self.added_ms();
        let is_peer_clearly_slower = peer.added_ms() >= CLEAR_PEER_RISE_MS
            && peer.now_ms >= SLOWDOWN_FACTOR * peer.earlier_ms;
        is_shared || is_peer_clearly_slower
    }
}

pub(super) fn find_largest_peer_rise(
    change: NodeChangeTraffic<'_>,
    baseline: &Baseline,
) -> Option<LatencyRise> {
    change
        .peers
        .iter()
        .filter_map(|peer| measure_peer_rise(*peer, change.at, baseline))
        .max_by(|a, b| a.added_ms().total_cmp(&b.added_ms()))
}

/// Measures a peer's rise in favour of the change: from the lower of two earlier latencies to the
/// higher of two present ones. Returns `None` if the peer's latency is not measured.
fn measure_peer_rise(
    peer: History<'_>,
    at: Timestamp,
    node_baseline: &Baseline,
) -> Option<LatencyRise> {
    let peer_baseline = measure_baseline(peer, at);
    // Latency is estimated from the requests in flight, so connections that stay open, such as
    // websockets, must not count. The lowest reading estimates their number.
    let long_lived_connections = match node_baseline.long_lived_connections {
        LongLivedConnections::Estimated(_) => {
            let baseline_start = at.minus_ms(peer_baseline.ms);
            find_lowest_reading(peer.up_to(at), baseline_start)
        }
        // The changed node had none, so assume the same of its peer.
        LongLivedConnections::RuledOut => 0.0,
    };

    let now_ms = [peer.last(WINDOW_MS), peer.last(2 * WINDOW_MS)]
        .into_iter()
        .filter(|counts| is_measured(*counts))
        .map(|counts| latency_ms(counts, long_lived_connections))
        .reduce(f64::max)?;

    // The peer's baseline may be too high, if its own caches were cold then. So the window before
    // the last one is a candidate too. That window may lie after the change, which is harmless: the
    // peer did not get the change.
    let earlier_ms = [peer_baseline, measure_previous_window(peer)]
        .into_iter()
        .filter(|counts| counts.requests >= MIN_BASELINE_REQUESTS)
        .map(|counts| latency_ms(counts, long_lived_connections))
        .reduce(f64::min)
        // Without an earlier latency, all of the present one counts as a rise.
        .unwrap_or_default();
    Some(LatencyRise { earlier_ms, now_ms })
}
