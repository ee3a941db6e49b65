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
//! The thresholds trade false alarms against missed harm. `tests/decisions/verdict.rs` measures
//! both in seeded rollouts, and `docs/maintainers/verdicts.md` quotes its results: check them when
//! you change a threshold.

pub mod change;
mod crashes;
pub mod finding;
pub mod routes;
pub(super) mod shares;
mod time;

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::History;

use change::{NodeChangeTraffic, measure_baseline, measure_just_before};
use finding::TrafficFinding;

pub(super) use time::estimate::latency_ms;
pub use time::estimate_latency_ms;
pub(super) use time::small_route::find_slow_route;

/// Finds everything that is or may be worse since the change, gravest first.
pub fn judge(change: NodeChangeTraffic<'_>) -> Vec<TrafficFinding> {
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
