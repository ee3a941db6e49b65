//! Finds requests of which none has succeeded since a change: on a whole node, on the routes of the
//! change, or on one of them.
//!
//! The other tests look for a rise over the node's past, which a restart may have lost. This one
//! needs no past. The failure is the change's if the same requests succeed on the *peers*, the
//! nodes without the change. It is also the change's if no peer gets such requests, and the past is
//! lost or has no errors.

use std::collections::BTreeMap;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::statistics::{Share, Significance};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::Counts;

use super::changed_node::ChangedNode;
use super::node_traffic::NodeTraffic;
use super::verdict::change::{BASELINE_MS, MIN_BASELINE_ANSWERS};
use super::verdict::finding::{Certainty, Harm, Patience, TrafficFinding};
use super::verdict::routes::{DRASTIC, TestedRequests};
use super::verdict::shares::describe_rise;

/// Fewer errors prove nothing.
const MIN_ERRORS: u64 = 5;
/// A Kong that has just started or reloaded may fail requests for a moment.
const MIN_DURATION_MS: u64 = 3_000;
/// The peers' answers count only from this long after the change. Earlier successes may precede an
/// outage that all nodes share.
const PEER_DELAY_MS: u64 = 1_000;

/// Judges each place that has had 5xx and no success since `served_at`, when all of Kong's workers
/// had the change. A place is the node, one route of the change, or all these routes together.
/// `node.key` selects the change's routes in an agent's report.
pub(super) fn find(node: &ChangedNode<'_>, peers: &[NodeTraffic<'_>]) -> Vec<TrafficFinding> {
    let reported_until = node.traffic.history.until;
    let mut failing = node
        .traffic
        .count_by_place(&node.key, node.served_at..reported_until);
    failing.retain(|_, since| since.successes == 0 && since.server_errors > 0);
    // A mutant is a bug that only tests plant.
    if failing.is_empty() || Mutant::RestartForgetsChange.is_planted() {
        return Vec::new();
    }

    let past = count_past(node);
    let older = node
        .traffic
        .count_by_place(&node.key, Timestamp(0)..node.changed_at);
    let mut on_peers = BTreeMap::<TestedRequests, Counts>::new();
    for peer in peers {
        let times = node.served_at.plus_ms(PEER_DELAY_MS)..peer.history.until;
        for (tested, counts) in peer.count_by_place(&node.key, times) {
            *on_peers.entry(tested).or_default() += counts;
        }
    }
    // Measure the failure only up to the oldest report: a peer may yet report the same failure.
    let compared_until = peers
        .iter()
        .map(|peer| peer.history.until)
        .fold(reported_until, Timestamp::min);
    // The agent's counts begin anew after a gap, such as its restart.
    let compared_from = node.served_at.max(node.traffic.complete_since());

    // The map sorts single routes before sums. Keep that order: they say where the harm is.
    let findings = failing.into_iter().filter_map(|(tested, since)| {
        let evidence = Evidence {
            since,
            past: past.get(&tested).copied().unwrap_or_default(),
            on_peers: on_peers.get(&tested).copied().unwrap_or_default(),
            may_have_lost_past: !node.has_complete_counts(),
            has_failed_before: older
                .get(&tested)
                .is_some_and(|older| older.server_errors > 0),
            is_lasting: compared_until.since(compared_from) >= MIN_DURATION_MS,
        };
        evidence.judge(tested, &name_place(node, tested))
    });
    findings.collect()
}

/// Whether a node of an earlier wave has served its clients as well as before its change, and so
/// can be a peer. Errors of upstreams from `wave_start` on do not count against it: they may be the
/// very outage that a peer should reveal.
pub(super) fn has_served_well(node: &ChangedNode<'_>, wave_start: Timestamp) -> bool {
    let count = |times| node.traffic.count_by_place(&node.key, times);
    let past = count_past(node);
    let before_wave = count(node.served_at..wave_start);
    let mut counts = count(node.served_at..node.traffic.history.until).into_iter();
    counts.all(|(tested, mut since)| {
        let past = past.get(&tested).copied().unwrap_or_default();
        let before_wave = before_wave.get(&tested).copied().unwrap_or_default();

        // Without a success before the wave, the release itself may cause the upstream's errors.
        // So the node needs one, and so does each route that has begun to fail with the release.
        let has_begun_to_fail = since.server_errors > 0 && past.server_errors == 0;
        let needs_success = tested == TestedRequests::Node || has_begun_to_fail;
        if needs_success && before_wave.successes == 0 {
            return false;
        }

        let upstream_errors_in_wave = since
            .upstream_errors
            .saturating_sub(before_wave.upstream_errors);
        since.server_errors = since.server_errors.saturating_sub(upstream_errors_in_wave);
        !error_share(since).exceeds(error_share(past), 0.0, Significance::Weak)
    })
}

fn count_past(node: &ChangedNode<'_>) -> BTreeMap<TestedRequests, Counts> {
    let start = node.changed_at.minus_ms(BASELINE_MS);
    node.traffic
        .count_by_place(&node.key, start..node.changed_at)
}

/// The answers of a node, a route or a sum of routes that has had 5xx and no success.
struct Evidence {
    /// Since the change.
    since: Counts,
    /// Before the change.
    past: Counts,
    on_peers: Counts,
    /// The agent's counts have a gap since the change, so an empty `past` may just be lost.
    may_have_lost_past: bool,
    /// It had 5xx at any known time before the change.
    has_failed_before: bool,
    /// The node and all peers have reported on at least [`MIN_DURATION_MS`] of the failure.
    is_lasting: bool,
}

impl Evidence {
    /// Returns a finding if the change has caused the failure, or may have.
    fn judge(&self, tested: TestedRequests, place: &str) -> Option<TrafficFinding> {
        let has_enough_past = self.past.answers() >= MIN_BASELINE_ANSWERS;
        let is_mostly_upstream = 2 * self.since.upstream_errors >= self.since.server_errors;
        // `DRASTIC` is a quarter of the answers.
        let do_peers_fail = error_share(self.on_peers).ratio() >= DRASTIC;
        // The change is not the cause if the peers fail too. And errors of an upstream may be older
        // than the change: if the past is known, the tests for a rise judge them.
        if do_peers_fail || (is_mostly_upstream && has_enough_past) {
            return None;
        }
        let do_peers_succeed = self.on_peers.successes >= MIN_BASELINE_ANSWERS;
        let is_past_lost = self.may_have_lost_past && !has_enough_past;
        let is_first_failure = !has_enough_past && !self.has_failed_before && !is_mostly_upstream;
        let points_at_change = do_peers_succeed || is_past_lost || is_first_failure;
        let has_failed_enough = self.is_lasting && self.since.server_errors >= MIN_ERRORS;
        let certainty = if points_at_change && has_failed_enough {
            Certainty::Clear
        } else if points_at_change || !has_enough_past {
            // The failure is too small so far, or the tests for a rise lack a past to judge it.
            Certainty::Suspected
        } else {
            return None;
        };
        // The past is no part of this verdict, so the figures omit it.
        let no_past = Share::new(0, 0);
        let rise = describe_rise(
            "5xx",
            error_share(self.since),
            no_past,
            error_share(self.on_peers),
        );
        Some(TrafficFinding {
            harm: if is_mostly_upstream {
                Harm::UpstreamErrors
            } else {
                Harm::ServerErrors
            },
            certainty,
            // To settle a suspicion, watch as long as is allowed: a route may have few requests.
            patience: Patience::OfRoute,
            tested,
            figures: format!("{place}{rise}"),
        })
    }
}

fn error_share(counts: Counts) -> Share {
    Share::new(counts.server_errors, counts.answers())
}

/// The beginning of a finding's sentence; empty for the whole node.
fn name_place(node: &ChangedNode<'_>, tested: TestedRequests) -> String {
    let route = match tested {
        TestedRequests::Node => return String::new(),
        TestedRequests::Route(route) => node
            .routes
            .and_then(|routes| routes.watched.listed.get(&route)),
        TestedRequests::Pool(_) | TestedRequests::Total => None,
    };
    route.map_or("on its routes, ".to_owned(), |route| {
        format!("on route {}, ", route.label.name)
    })
}
