//! Finds workers that crash since a change.
//!
//! The node is compared with its *baseline*, its own last minute before the change, and with its
//! *peers*, the nodes that did not get the change. If no worker crashed there, a single crash is
//! clear harm. Otherwise the crashes must be several times as frequent.

use kctl_protocol::plural;
use kctl_protocol::timeline::Counts;

use super::change::{NodeChangeTraffic, measure_baseline, measure_just_before};
use super::finding::{Certainty, Harm, Patience, TrafficFinding};
use crate::traffic::verdict::routes::TestedRequests;

/// Crashes must exceed those of the baseline, and those of the peers, by this factor.
const CRASH_FACTOR: u64 = 4;
/// Fewer crashes give no rate that could be compared with an earlier one.
const MIN_CRASHES_FOR_RATE: u64 = 3;

/// Compares the crashes before the change with those since `judged_from`. That is later than
/// `changed_at` if the node served the change only later, or if only recent traffic is judged.
pub(super) fn find_crashes(change: NodeChangeTraffic<'_>) -> Option<TrafficFinding> {
    let changed_at = change.at;
    let judged_from = change.from;
    let baseline = measure_baseline(change.node, changed_at);
    let since = change.node.since(judged_from);
    // Crashes that began seconds before the change hardly show in the rate of a whole minute, so
    // compare with those seconds too.
    if since.crashes == 0
        || !has_higher_crash_rate(since, baseline)
        || !has_higher_crash_rate(since, measure_just_before(change.node, changed_at))
    {
        return None;
    }

    let peer_crashes: u64 = change
        .peers
        .iter()
        .map(|peer| peer.since(judged_from).crashes)
        .sum();
    let until_all_peers_reported = change.comparable_history();
    let certainty = if CRASH_FACTOR * peer_crashes >= since.crashes {
        // The peers crash too, so the cause is not the change.
        Certainty::Explained
    } else if until_all_peers_reported.since(judged_from).crashes == 0 {
        // All crashes are newer than the last report of some peer, which may have crashed too.
        Certainty::Suspected
    } else {
        Certainty::Clear
    };

    let workers = plural::count(since.crashes, "worker");
    let mut figures = format!(
        "{workers} crashed since the change, {} before",
        baseline.crashes
    );
    if !change.peers.is_empty() {
        figures += &format!(", {peer_crashes} on other nodes");
    }
    Some(TrafficFinding {
        harm: Harm::Crashes,
        certainty,
        // Crashes concern the whole node, so a mere suspicion extends the watch only briefly.
        patience: Patience::OfNode,
        // This field is only for a rise of 4xx.
        tested: TestedRequests::Node,
        figures,
    })
}

fn has_higher_crash_rate(since: Counts, before: Counts) -> bool {
    if before.crashes == 0 {
        return true;
    }
    // Compares crashes per millisecond, multiplied out to stay in integers.
    since.crashes >= MIN_CRASHES_FOR_RATE
        && since.crashes * before.ms > CRASH_FACTOR * before.crashes * since.ms
}
