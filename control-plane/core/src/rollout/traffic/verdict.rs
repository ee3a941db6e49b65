//! Decides whether the clients of one node are served worse since a change.
//!
//! [`judge`] reads nothing but timelines, and compares three stretches of traffic:
//!
//! ```text
//!                                 at   from                now
//! changed node   ···[ baseline    ]····[ since the change  ]
//! peers          ···[ baseline    ]····[ the same time     ]
//! ```
//!
//! The *baseline* is a node's own last minute before the change. The *peers* are nodes with traffic
//! that did not get the change at that time. An upstream's outage or a wave of bots reaches them
//! too, and so is not blamed on the change.
//!
//! Each kind of harm has its own test:
//!
//! - `crashes`: workers that ended abnormally
//! - `shares`: the shares of answers with 5xx and 4xx
//! - `time`: the latency of requests
//!
//! [`routes`] judges the routes that a change affects apart from the rest of the node.
//!
//! A rise of a share or of latency is [`Certainty::Clear`] only if it is large, beyond chance,
//! absent on the peers, and lasting. So a cold cache or a single hiccup fails no node.
//!
//! The thresholds trade false alarms against missed harm. `tests/core/verdict.rs` measures both in
//! seeded rollouts, and `docs/traffic.md` quotes its results: check them when you change a
//! threshold.

mod crashes;
pub mod routes;
mod shares;
mod time;

use std::cmp::Reverse;

use kctl_shared::codes::Code;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, History, JUST_BEFORE_MS};

pub use time::estimate_latency_ms;

/// How far back a baseline reaches.
const BASELINE_MS: u64 = 60_000;
/// A baseline with this many requests need not reach across an earlier reload or earlier trouble.
const SUFFICIENT_BASELINE_REQUESTS: u64 = 20;
/// Earlier trouble counts as over after this long without it.
const RECOVERY_MS: u64 = 10_000;
/// Fewer answers than this are too few to compare with.
pub const MIN_BASELINE_ANSWERS: u64 = 5;

/// The kinds of harm, gravest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// Workers end abnormally.
    Crashes,
    /// Uncaught errors that a plugin did not have before. Timelines do not name plugins, so this
    /// finding comes from `NodeTraffic`, not from [`judge`].
    Throws,
    /// More 5xx, and Kong's logs do not attribute them to upstreams.
    ServerErrors,
    /// More 5xx from upstreams. A plugin causes them too if it sets a wrong target.
    UpstreamErrors,
    /// More 4xx in place of successes.
    Rejections,
    /// Successes in place of a route's steady 401s and 403s.
    Admissions,
    /// Requests take much longer, or get no answer.
    Slowness,
}

impl Harm {
    pub fn code(self) -> Code {
        match self {
            Self::Crashes => Code::WORKERS_CRASH,
            Self::Throws => Code::PLUGIN_THROWS,
            Self::ServerErrors | Self::UpstreamErrors => Code::ERRORS_ROSE,
            Self::Rejections => Code::REJECTIONS_ROSE,
            Self::Admissions => Code::DENIALS_VANISHED,
            Self::Slowness => Code::REQUESTS_SLOW,
        }
    }
}

/// How strongly the evidence points at the change, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Certainty {
    /// Clients are served worse, but something else explains it.
    Explained,
    /// It takes more requests or more time to tell. The node is then watched for longer.
    Suspected,
    /// The change did it. Only such a finding can stop a change.
    Clear,
}

/// For how long a suspicion extends a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// Up to [`kctl_shared::traffic::WATCH_MS`].
    OfNode,
    /// Up to [`kctl_shared::routes::ROUTE_WATCH_MS`], because a route may have few requests.
    OfRoute,
}

/// One way in which clients are served worse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub harm: Harm,
    pub certainty: Certainty,
    pub patience: Patience,
    /// A sentence for people, with the figures from before and after the change.
    pub figures: String,
}

impl Finding {
    pub fn is_clear(&self) -> bool {
        self.certainty == Certainty::Clear
    }

    pub fn is_suspected(&self) -> bool {
        self.certainty == Certainty::Suspected
    }

    /// Whether it takes more requests on a route to tell.
    pub fn awaits_route(&self) -> bool {
        self.is_suspected() && self.patience == Patience::OfRoute
    }
}

/// Puts the gravest harm first, and of each harm the most certain finding.
pub fn sort_findings(findings: &mut [Finding]) {
    findings.sort_by_key(|finding| (finding.harm, Reverse(finding.certainty)));
}

/// A change on one node, and the traffic to judge it by.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// The traffic of the changed node.
    pub node: History<'a>,
    /// When the change happened. The baseline ends here.
    pub at: Timestamp,
    /// From when answers count as the change's; not before `at`.
    pub from: Timestamp,
    /// The traffic of nodes that did not get the change at that time.
    pub peers: &'a [History<'a>],
}

impl<'a> Change<'a> {
    /// The node's history up to the time that all peers have reported on. Only this part can make a
    /// finding clear: a peer's next report may show that it has the same trouble.
    fn comparable_history(&self) -> History<'a> {
        let peer_ends = self.peers.iter().map(|peer| peer.until);
        let common_end = peer_ends.fold(self.node.until, Timestamp::min);
        self.node.up_to(common_end)
    }
}

/// Finds everything that is or may be worse since the change, gravest first.
pub fn judge(change: Change<'_>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(crashes::find_crashes(change));

    // After a fix, requests that used to fail early reach other plugins and upstreams. The errors
    // and the latency that they meet there are not the fault of the fix.
    if !has_success_rate_risen(change.node, change.at) {
        findings.extend(shares::find_server_errors(change));
        findings.extend(shares::find_rejections(change));
        findings.extend(time::find_slowness(change));
    }
    findings
}

/// Whether a clearly larger share of requests succeeds since the change at `at`.
pub fn has_success_rate_risen(node: History<'_>, at: Timestamp) -> bool {
    let baseline = measure_baseline(node, at);
    let just_before = measure_just_before(node, at);
    let since = node.since(at);

    // If the node had already recovered before the change, compare only with its last seconds.
    let had_recovered = shares::is_more_successful(just_before, baseline);
    shares::is_more_successful(since, just_before)
        || (!had_recovered && shares::is_more_successful(since, baseline))
}

/// Sums up the minute before `at`, from its first request on.
///
/// The loop adds the timeline's slices from the newest to the oldest. Once it has enough requests,
/// it stops early at a reload, or at a period of errors (*trouble*) from which the node had
/// recovered. Such errors would raise the baseline, and so hide a change that causes as many.
pub fn measure_baseline(node: History<'_>, at: Timestamp) -> Counts {
    let mut newer_slices = Counts::default();
    // Unlike `newer_slices`, this lacks the idle time before the first request, which would lower
    // rates.
    let mut baseline = Counts::default();
    let mut has_recent_trouble = false;

    for (_, slice) in node.up_to(at).spans() {
        // A slice is troubled if the time after it, summed up in `newer_slices`, went clearly
        // better.
        let is_trouble = newer_slices.requests >= SUFFICIENT_BASELINE_REQUESTS
            && shares::is_more_successful(newer_slices, slice.counts);
        // The newest troubled slice decides. If it is recent, the node had not recovered, and all
        // of its trouble belongs to the baseline.
        if is_trouble && !has_recent_trouble {
            let had_recovered = newer_slices.ms >= RECOVERY_MS;
            if had_recovered {
                break;
            }
            has_recent_trouble = true;
        }

        // No request is counted during an outage of the database, so the minute reaches across it.
        newer_slices += Counts {
            ms: slice.counts.ms.saturating_sub(slice.counts.outage_ms),
            outage_ms: 0,
            ..slice.counts
        };
        if slice.counts.requests + slice.counts.crashes > 0 {
            baseline = newer_slices;
        }

        let ends_at_reload =
            slice.is_reload && newer_slices.requests >= SUFFICIENT_BASELINE_REQUESTS;
        if newer_slices.ms >= BASELINE_MS || ends_at_reload {
            break;
        }
    }
    baseline
}

/// Sums up the last seconds before `at`. Trouble that began in them hardly shows in the mean of a
/// whole minute, yet the change did not cause it.
fn measure_just_before(node: History<'_>, at: Timestamp) -> Counts {
    node.up_to(at).last(JUST_BEFORE_MS)
}
