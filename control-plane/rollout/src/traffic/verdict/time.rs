//! Finds requests that take much longer since a change, or that get no answer.
//!
//! [`find_slowness`] takes these steps:
//!
//! 1. [`baseline`] measures the node's latency before the change, and sets the limit.
//! 2. [`windows`] checks whether the node is slow now, and whether two windows of time in a row are
//!    slow after caches had time to fill.
//! 3. [`peers`] checks whether the nodes that did not get the change have slowed down too.
//!
//! Slowness that peers share is `Explained`. Otherwise, lasting slowness is `Clear` and stops the
//! change, while brief slowness is `Suspected` and only prolongs the watch.
//!
//! [`estimate`] derives the latency from the requests in flight, so this needs no access log. Times
//! from that log are judged in [`super::routes`], and [`small_route`] makes up for their lack.

mod baseline;
mod chance;
pub(super) mod estimate;
mod peers;
pub(super) mod small_route;
mod windows;

use kctl_protocol::evidence::format_latency;
use kctl_protocol::timeline::Counts;

use super::change::NodeChangeTraffic;
use super::finding::{Certainty, Harm, Patience, TrafficFinding};
use crate::traffic::verdict::routes::TestedRequests;
use baseline::Baseline;
use peers::{LatencyRise, find_largest_peer_rise, is_hanging_alone};
use windows::{
    WINDOW_MS, has_warm_window, is_lastingly_slow, is_slow_now, measure_last_since_change,
};

pub(super) use baseline::find_slow_limit_ms;
pub use estimate::estimate_latency_ms;

/// Takes the steps that the top of this file lists. Returns `None` if requests are not slower.
pub(super) fn find_slowness(change: NodeChangeTraffic<'_>) -> Option<TrafficFinding> {
    let baseline = Baseline::measure(change)?;

    let is_lasting = is_lastingly_slow(change, &baseline);
    if !is_lasting && !is_slow_now(change, &baseline) {
        return None;
    }

    // Report the last window. Lasting slowness can stop the change, so it uses only the time that
    // all peers have reported on: a peer's next report may show the same slowness.
    let window = if is_lasting {
        change.comparable_history().last(WINDOW_MS)
    } else {
        measure_last_since_change(change, WINDOW_MS)
    };
    let rise = LatencyRise {
        earlier_ms: baseline.usual_latency_ms(),
        now_ms: baseline.latency_in(window),
    };

    let peer_rise = find_largest_peer_rise(change, &baseline);
    // Check for a hang before the peers, because slow peers cannot explain a Kong that hangs.
    let certainty = if is_lasting && is_hanging_alone(change, &baseline) {
        Certainty::Clear
    } else if peer_rise.is_some_and(|peer_rise| rise.is_explained_by(peer_rise)) {
        Certainty::Explained
    } else if is_lasting {
        Certainty::Clear
    } else {
        Certainty::Suspected
    };
    // Until caches had time to fill, shared slowness may be only cold caches on both nodes, which
    // is not worth reporting.
    if certainty == Certainty::Explained && !has_warm_window(change) {
        return None;
    }

    Some(TrafficFinding {
        harm: Harm::Slowness,
        certainty,
        // A suspicion prolongs the watch only up to `WATCH_MS`. Findings about a single route,
        // which may have few requests, get longer.
        patience: Patience::OfNode,
        // Only a finding about 4xx answers can say that clients are locked out.
        tested: TestedRequests::Node,
        figures: describe_slowness(window, &baseline, rise, peer_rise),
    })
}

fn describe_slowness(
    window: Counts,
    baseline: &Baseline,
    rise: LatencyRise,
    peer_rise: Option<LatencyRise>,
) -> String {
    let before = format_latency(rise.earlier_ms as u64);
    let peers = match peer_rise {
        Some(peer) => format!(", {} on other nodes", format_latency(peer.now_ms as u64)),
        None => String::new(),
    };
    if window.requests > 0 {
        let now = format_latency(rise.now_ms as u64);
        return format!("a request takes about {now} since the change, {before} before{peers}");
    }

    let silence = format_latency(window.ms);
    // The earlier latency is reliable only if the requests in flight were read often enough.
    if baseline.has_enough_readings {
        format!("Kong has answered no request for {silence}; one took {before} before{peers}")
    } else {
        format!("Kong has answered no request for {silence}")
    }
}
