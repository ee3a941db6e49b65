//! Finds a rise in the share of answers with 5xx or 4xx.
//!
//! A [`NodeChangeTraffic`] has the traffic of the changed `node`, and that of its `peers`: the
//! nodes that did not get the change. The change happened at the time `at`, and answers count as
//! its effect from the time `from`. A [`Share`] is a number of errors (`hits`) among a `total` of
//! answers.
//!
//! [`find_rise`] takes the same steps for each class of error:
//!
//! 1. **Baseline.** Choose the share to compare with, normally the node's own before the change.
//! 2. **Significance.** Without at least weak evidence of a rise, there is no finding.
//! 3. **Peers.** If the share rose on unchanged nodes too, the rise is `Explained`.
//! 4. **Duration.** A rise that is conclusive, stands out from the peers and lasts is `Clear`. Any
//!    other is `Suspected`.
//! 5. **Wording.** Put the figures into a sentence.
//!
//! Only a clear rise stops a change; a suspected one makes the leader watch for as long as its
//! [`Patience`] allows. The counts come in slices of time, and older slices are longer. A
//! [`Significance`] says how surely chance must be ruled out: `Weak`, `Strong` or `Conclusive`.

mod evidence;

use kctl_protocol::plural;
use kctl_protocol::statistics::{Share, Significance};
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, History, JUST_BEFORE_MS};

use self::evidence::Evidence;
use super::change::{
    MIN_BASELINE_ANSWERS, NodeChangeTraffic, measure_baseline, measure_just_before,
};
use super::finding::{Certainty, Harm, Patience, TrafficFinding};
use super::routes::TestedRequests;

/// The share of 5xx must rise by this much, because traffic is never quite the same for two
/// minutes.
const SERVER_ERROR_MARGIN: f64 = 0.01;
/// The same for the shares of 4xx and of successes.
const CLIENT_ERROR_MARGIN: f64 = 0.05;
/// A single error is not even a reason to watch for longer.
const MIN_ERRORS_TO_SUSPECT: u64 = 2;
/// The baseline if neither the node nor its peers have one. It is high and rests on few answers, so
/// only a drastic failure exceeds it.
const PRESUMED_BASELINE: Share = Share { hits: 5, total: 20 };

/// The peers' slices have other bounds than the node's, so their window begins half a slice
/// earlier. A slice is up to a third of its age long, which makes that a sixth of the window.
const PEER_WINDOW_SLACK_DIVISOR: u64 = 6;
/// A rise on the peers explains a rise of this many times its size. The two are never equal,
/// because bursts of requests weigh the moments of an outage differently on each node.
const PEER_RISE_FACTOR: f64 = 2.0;
/// The same if the peers' rise is itself significant, so that a shared cause is likely.
const SIGNIFICANT_PEER_RISE_FACTOR: f64 = 5.0;
/// Peers with few requests get this long to show an outage. Then weaker evidence has to do.
pub(super) const PEER_GRACE_MS: u64 = 8_000;

/// A lasting rise shows both in a last window of this length, and before it.
pub(super) const RECENT_WINDOW_MS: u64 = 1_500;
/// A rise is fading if the last window shows no more than the whole rise divided by this.
pub(super) const FADING_DIVISOR: f64 = 3.0;

/// Bots add requests: answers come at more than this multiple of their former rate.
const BOTS_MIN_ANSWER_RATE: f64 = 1.25;
/// Bots take no successes away: these keep more than this part of their former rate.
pub(super) const BOTS_MIN_SUCCESS_RATE: f64 = 0.75;
/// The same for the last seconds, where a collapse shows first. So short a window varies more.
const BOTS_MIN_RECENT_SUCCESS_RATE: f64 = 0.25;

/// Finds a rise of 5xx. Clients see all 5xx alike, so the finding describes the total if that rose.
/// Kong's own 5xx tell the kind of harm, which matters because an outage can cause upstream errors.
pub(super) fn find_server_errors(change: NodeChangeTraffic<'_>) -> Option<TrafficFinding> {
    let kong_rise = find_rise(change, ErrorClass::Kong5xx);
    let total_rise = find_rise(change, ErrorClass::All5xx);
    let (harm, rise) = match (total_rise, kong_rise) {
        (Some(total), Some(kong)) if is_due_to_kong(&total, &kong) => (Harm::ServerErrors, total),
        (Some(total), _) => (Harm::UpstreamErrors, total),
        // The upstreams' 5xx can hide a rise of Kong's own in the total.
        (None, Some(kong)) => (Harm::ServerErrors, kong),
        (None, None) => return None,
    };
    Some(TrafficFinding {
        harm,
        certainty: rise.certainty,
        patience: Patience::OfNode,
        tested: TestedRequests::Node,
        figures: rise.figures,
    })
}

/// Whether the verdict on the `total` needs no 5xx of upstreams: without them, it is the same or
/// even clear.
fn is_due_to_kong(total: &Rise, kong_alone: &Rise) -> bool {
    kong_alone.certainty == total.certainty || kong_alone.certainty == Certainty::Clear
}

/// Finds a rise of 4xx in place of successes.
pub(super) fn find_rejections(change: NodeChangeTraffic<'_>) -> Option<TrafficFinding> {
    let rise = find_rise(change, ErrorClass::All4xx)?;

    // Bots that Kong rejects raise the share of 4xx, but harm no client. If there are peers,
    // `find_rise` has looked for the same rise there. Otherwise, only the node's rates can tell.
    let certainty = if change.peers.is_empty() && is_wave_of_bots(change) {
        Certainty::Explained
    } else {
        rise.certainty
    };
    Some(TrafficFinding {
        harm: Harm::Rejections,
        certainty,
        patience: Patience::OfNode,
        tested: TestedRequests::Node,
        figures: rise.figures,
    })
}

/// Whether a clearly larger share of the answers is a success in `later` than in `earlier`.
pub(super) fn is_more_successful(later: Counts, earlier: Counts) -> bool {
    success_share(later).exceeds(
        success_share(earlier),
        CLIENT_ERROR_MARGIN,
        Significance::Strong,
    )
}

fn success_share(counts: Counts) -> Share {
    Share {
        hits: counts.successes,
        total: counts.answers(),
    }
}

/// The answers that one comparison counts as errors.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ErrorClass {
    All5xx,
    /// The 5xx that Kong's logs do not attribute to an upstream.
    Kong5xx,
    All4xx,
}

impl ErrorClass {
    fn name(self) -> &'static str {
        match self {
            Self::All5xx | Self::Kong5xx => "5xx",
            Self::All4xx => "4xx",
        }
    }

    fn margin(self) -> f64 {
        match self {
            Self::All5xx | Self::Kong5xx => SERVER_ERROR_MARGIN,
            Self::All4xx => CLIENT_ERROR_MARGIN,
        }
    }

    fn share_in(self, counts: Counts) -> Share {
        let errors = match self {
            Self::All5xx => counts.server_errors,
            Self::Kong5xx => counts.server_errors.saturating_sub(counts.upstream_errors),
            Self::All4xx => counts.client_errors,
        };
        Share {
            hits: errors.min(counts.answers()),
            total: counts.answers(),
        }
    }
}

/// A [`TrafficFinding`] whose kind of harm is not decided yet.
struct Rise {
    certainty: Certainty,
    figures: String,
}

/// Takes the steps that the top of this file lists. Returns `None` if the share has not risen.
fn find_rise(change: NodeChangeTraffic<'_>, class: ErrorClass) -> Option<Rise> {
    let own_since = class.share_in(change.node.since(change.from));
    if own_since.hits < MIN_ERRORS_TO_SUSPECT {
        return None;
    }

    let own_baseline = measure_own_baseline(change.node, change.at, class);
    let peers_since = measure_peers_since(change, class);
    let baseline = choose_baseline(own_baseline, peers_since, class)?;

    let margin = choose_margin(baseline, peers_since, class);
    if !own_since.exceeds(baseline, margin, Significance::Weak) {
        return None;
    }

    let evidence = Evidence {
        change,
        class,
        margin,
        baseline,
        since: own_since,
        // The same share, but only up to the time that all peers have reported on.
        comparable: class.share_in(change.comparable_history().since(change.from)),
        peers_baseline: measure_peers_baseline(change, class),
        peers_since,
    };
    Some(Rise {
        certainty: evidence.judge(),
        figures: describe_rise(class.name(), own_since, own_baseline, peers_since),
    })
}

/// Measures the node's share before the change: that of its last minute, or that of its last
/// seconds if it was clearly higher then.
fn measure_own_baseline(node: History<'_>, at: Timestamp, class: ErrorClass) -> Share {
    let node = node.up_to(at);
    let mut baseline = class.share_in(measure_baseline(node, at));

    let just_before = class.share_in(measure_just_before(node, at));
    if just_before.exceeds(baseline, class.margin(), Significance::Weak) {
        baseline = just_before;
    }

    // An outage may have begun within these last seconds. Their mean share would understate it, and
    // it would seem to grow with the change. So look for a slice at which the share jumped, and
    // take the share from there on.
    let starts_newest_first = node.spans().map(|(span, _)| span.start);
    for onset in starts_newest_first.take_while(|start| at.since(*start) <= JUST_BEFORE_MS) {
        let before_onset = class.share_in(measure_just_before(node, onset));
        let after_onset = class.share_in(node.since(onset));
        let is_sudden_rise = after_onset.total >= MIN_BASELINE_ANSWERS
            && after_onset.exceeds(before_onset, class.margin(), Significance::Conclusive);
        if is_sudden_rise && after_onset.ratio() > baseline.ratio() {
            baseline = after_onset;
        }
    }
    baseline
}

fn measure_peers_baseline(change: NodeChangeTraffic<'_>, class: ErrorClass) -> Share {
    let baselines = change
        .peers
        .iter()
        .map(|peer| measure_baseline(*peer, change.at));
    class.share_in(baselines.sum())
}

fn measure_peers_since(change: NodeChangeTraffic<'_>, class: ErrorClass) -> Share {
    let window_ms = change.node.until.since(change.from);
    let from = change.from.minus_ms(window_ms / PEER_WINDOW_SLACK_DIVISOR);
    class.share_in(change.peers.iter().map(|peer| peer.since(from)).sum())
}

/// Chooses the best share that has enough answers to compare with.
fn choose_baseline(own_baseline: Share, peers_since: Share, class: ErrorClass) -> Option<Share> {
    if own_baseline.total >= MIN_BASELINE_ANSWERS {
        Some(own_baseline)
    } else if peers_since.total >= MIN_BASELINE_ANSWERS {
        Some(peers_since)
    } else if class == ErrorClass::Kong5xx {
        Some(PRESUMED_BASELINE)
    } else {
        // Any share of 4xx, or of an upstream's 5xx, may be normal for this node.
        None
    }
}

/// Chooses by how much the share may drift upwards without counting as a rise.
fn choose_margin(baseline: Share, peers_since: Share, class: ErrorClass) -> f64 {
    if class == ErrorClass::All4xx {
        return class.margin();
    }
    // 5xx that occurred neither here nor on the peers cannot have drifted.
    let are_peers_free_of_errors = peers_since.total > 0 && peers_since.hits == 0;
    if baseline.hits == 0 && are_peers_free_of_errors {
        0.0
    } else {
        class.margin()
    }
}

/// Whether the peers' share rose by enough to account for a `rise` on the changed node.
pub(super) fn is_shared_by_peers(rise: f64, before: Share, since: Share, margin: f64) -> bool {
    if since.total == 0 {
        return false;
    }
    let factor = if since.exceeds(before, margin, Significance::Strong) {
        SIGNIFICANT_PEER_RISE_FACTOR
    } else {
        PEER_RISE_FACTOR
    };
    factor * since.rise_over(before).max(0.0) >= rise
}

/// For example: "45 of 46 answers were 5xx since the change, 0 of 178 before, 0 of 137 on other
/// nodes".
pub(in crate::traffic) fn describe_rise(
    kind: &str,
    since: Share,
    own_baseline: Share,
    peers: Share,
) -> String {
    let answers = plural::count(since.total, "answer");
    let were = plural::verb(since.hits, "were");
    let mut figures = format!("{} of {answers} {were} {kind} since the change", since.hits);
    for (share, place) in [(own_baseline, "before"), (peers, "on other nodes")] {
        if share.total > 0 {
            figures += &format!(", {} of {} {place}", share.hits, share.total);
        }
    }
    figures
}

/// Whether the 4xx answer additional requests, while about as many requests succeed as before.
pub(super) fn is_wave_of_bots(change: NodeChangeTraffic<'_>) -> bool {
    let baseline = measure_baseline(change.node, change.at);
    let since = change.node.since(change.from);
    let recent = change.node.last(JUST_BEFORE_MS);

    compare_rates(since, baseline, Counts::answers) > BOTS_MIN_ANSWER_RATE
        && compare_rates(since, baseline, |counts| counts.successes) > BOTS_MIN_SUCCESS_RATE
        && compare_rates(recent, baseline, |counts| counts.successes) > BOTS_MIN_RECENT_SUCCESS_RATE
}

/// Divides the rate of `count` in `window` by its rate in `baseline`; 1 means unchanged.
fn compare_rates(window: Counts, baseline: Counts, count: fn(&Counts) -> u64) -> f64 {
    // (a / a_ms) / (b / b_ms), rearranged so that only one divisor can be zero.
    (count(&window) * baseline.ms) as f64 / (count(&baseline) * window.ms).max(1) as f64
}
