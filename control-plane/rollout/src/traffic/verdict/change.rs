//! The input of a verdict on traffic: a change on one node, and its *baseline*, the node's traffic
//! in the minute before it.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, History, JUST_BEFORE_MS};

use super::shares;

/// How far back a baseline reaches.
pub(in crate::traffic) const BASELINE_MS: u64 = 60_000;

/// A baseline with this many requests need not reach across an earlier reload or earlier trouble.
const SUFFICIENT_BASELINE_REQUESTS: u64 = 20;

/// Earlier trouble counts as over after this long without it.
const RECOVERY_MS: u64 = 10_000;

/// Fewer answers than this are too few to compare with.
pub const MIN_BASELINE_ANSWERS: u64 = 5;

/// A change on one node, and the traffic to judge it by.
#[derive(Clone, Copy, Debug)]
pub struct NodeChangeTraffic<'a> {
    /// The traffic of the changed node.
    pub node: History<'a>,
    /// When the change happened. The baseline ends here.
    pub at: Timestamp,
    /// The start of the answers that are compared with the baseline. It equals `at`, or is later if
    /// the node served the change only later, or if only recent answers are judged.
    pub from: Timestamp,
    /// The traffic of nodes that did not get the change at that time.
    pub peers: &'a [History<'a>],
}

impl<'a> NodeChangeTraffic<'a> {
    /// The node's history up to the time that all peers have reported on. Only this part can prove
    /// that the change did harm: for later trouble, a peer's next report may show the same.
    pub(super) fn comparable_history(&self) -> History<'a> {
        let peer_ends = self.peers.iter().map(|peer| peer.until);
        let common_end = peer_ends.fold(self.node.until, Timestamp::min);
        self.node.up_to(common_end)
    }
}

/// Sums up the minute before `at`, from its first request on.
///
/// The history consists of short slices of time, which the loop adds from the newest to the oldest.
/// Once it has enough requests, it stops early at a reload, or at trouble from which the node had
/// recovered. Those old errors would raise the baseline, and so hide a change that causes as many.
pub fn measure_baseline(node: History<'_>, at: Timestamp) -> Counts {
    let mut sum_so_far = Counts::default();
    let mut baseline = Counts::default();
    let mut was_troubled_at_change = false;

    for (_, slice) in node.up_to(at).spans() {
        if !was_troubled_at_change && was_worse_than_later(slice.counts, sum_so_far) {
            let had_recovered = sum_so_far.ms >= RECOVERY_MS;
            if had_recovered {
                break;
            }
            // The trouble lasted until shortly before `at`, so the change is not to blame for it.
            // Keep all of it in the baseline, and stop looking for a recovery.
            was_troubled_at_change = true;
        }

        sum_so_far += without_outage(slice.counts);
        // The baseline is the sum up to the oldest slice with traffic. Idle time before the first
        // request would lower its rates.
        let has_traffic = slice.counts.requests + slice.counts.crashes > 0;
        if has_traffic {
            baseline = sum_so_far;
        }

        let ends_at_reload = slice.is_reload && sum_so_far.requests >= SUFFICIENT_BASELINE_REQUESTS;
        if sum_so_far.ms >= BASELINE_MS || ends_at_reload {
            break;
        }
    }
    baseline
}

/// Whether requests succeeded clearly less often in `slice` than in the time after it.
fn was_worse_than_later(slice: Counts, time_after: Counts) -> bool {
    time_after.requests >= SUFFICIENT_BASELINE_REQUESTS
        && shares::is_more_successful(time_after, slice)
}

/// No request is counted during an outage of the database, so its time must not count either.
fn without_outage(counts: Counts) -> Counts {
    Counts {
        ms: counts.ms.saturating_sub(counts.outage_ms),
        outage_ms: 0,
        ..counts
    }
}

/// Sums up the last seconds before `at`. Trouble that began in them hardly shows in the mean of a
/// whole minute, yet the change did not cause it.
pub(super) fn measure_just_before(node: History<'_>, at: Timestamp) -> Counts {
    node.up_to(at).last(JUST_BEFORE_MS)
}
