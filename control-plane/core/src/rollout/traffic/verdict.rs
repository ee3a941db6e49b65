//! Decides whether clients are served worse since a change.
//!
//! A node is compared with its own past, and with other nodes at the same time: an upstream's outage or a wave of bots reaches
//! those too. Harm is clear only if it is large, beyond chance, and lasts. So a cold cache or a single hiccup fails no node.

mod shares;
mod time;

use kctl_shared::codes::Code;
use kctl_shared::plural::count;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, History, JUST_BEFORE_MS};

pub use time::estimate as request_time;

/// How far back a node's past reaches, in milliseconds.
const PAST_MS: u64 = 60_000;
/// The past ends at an earlier reload or at earlier trouble, if it has this many requests by then.
const ENOUGH_PAST: u64 = 20;
/// Trouble is over after so many milliseconds without it.
const RECOVERY_MS: u64 = 10_000;
/// Fewer answers are nothing to compare with.
pub const LEAST_BASELINE: u64 = 5;
/// Workers that crashed before must now crash so many times as often.
const MORE_CRASHES: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    Crashes,
    /// Uncaught errors that a plugin did not have before.
    Throws,
    /// More 5xx, and Kong's logs do not put them down to upstreams.
    ServerErrors,
    /// More 5xx from upstreams. A plugin causes them too if it sets a wrong target.
    UpstreamErrors,
    /// More 4xx in place of successes.
    Rejections,
    Slowness,
}

impl Harm {
    pub fn code(self) -> Code {
        match self {
            Self::Crashes => Code::WORKERS_CRASH,
            Self::Throws => Code::PLUGIN_THROWS,
            Self::ServerErrors | Self::UpstreamErrors => Code::ERRORS_ROSE,
            Self::Rejections => Code::REJECTIONS_ROSE,
            Self::Slowness => Code::REQUESTS_SLOW,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Certainty {
    /// Clients are served worse, but something else explains it.
    Explained,
    /// It takes more requests or more time to tell.
    Suspected,
    Clear,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub harm: Harm,
    pub certainty: Certainty,
    /// A sentence with the figures of both sides.
    pub figures: String,
}

/// A change on one node.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    pub node: History<'a>,
    pub at: Timestamp,
    /// Answers count from then on; not before `at`.
    pub from: Timestamp,
    /// Nodes with traffic that did not get the change at that time.
    pub others: &'a [History<'a>],
}

impl<'a> Change<'a> {
    /// The part of the node's history that the other nodes have reported on too.
    fn compared(&self) -> History<'a> {
        self.node.up_to(
            self.others
                .iter()
                .map(|other| other.until)
                .fold(self.node.until, Timestamp::min),
        )
    }
}

/// Everything that is or may be worse since the change, gravest first.
pub fn judge(change: Change<'_>) -> Vec<Finding> {
    let mut findings = Vec::from_iter(crashes(change));
    // Requests that failed early now reach other plugins and upstreams, with their errors and their time.
    if !mends(change.node, change.at) {
        findings.extend(shares::server_errors(change));
        findings.extend(shares::rejections(change));
        findings.extend(time::slowness(change));
    }
    findings
}

/// Whether clearly more requests succeed since `at`.
pub fn mends(node: History<'_>, at: Timestamp) -> bool {
    let before = past(node, at);
    let just_before = node.up_to(at).last(JUST_BEFORE_MS);
    let had_recovered = shares::successes_rose(before, just_before);
    shares::successes_rose(just_before, node.since(at))
        || (!had_recovered && shares::successes_rose(before, node.since(at)))
}

/// What happened in the minute before `at`, from its first request on. Trouble that is over is left out: as a baseline it
/// would hide harm of its own size. The minute reaches back across an outage of the database.
pub fn past(node: History<'_>, at: Timestamp) -> Counts {
    let mut all = Counts::default();
    let mut with_requests = Counts::default();
    let mut recovered_ms = None;
    for (_, slice) in node.up_to(at).spans() {
        let is_trouble = all.requests >= ENOUGH_PAST && shares::successes_rose(slice.counts, all);
        if is_trouble && *recovered_ms.get_or_insert(all.ms) >= RECOVERY_MS {
            break;
        }

        all += Counts {
            ms: slice.counts.ms.saturating_sub(slice.counts.outage_ms),
            outage_ms: 0,
            ..slice.counts
        };
        if slice.counts.requests + slice.counts.crashes > 0 {
            with_requests = all;
        }
        if all.ms >= PAST_MS || (slice.is_reload && all.requests >= ENOUGH_PAST) {
            break;
        }
    }
    with_requests
}

fn crashes(change: Change<'_>) -> Option<Finding> {
    let before = past(change.node, change.at);
    let since = change.node.since(change.from);
    let is_more = |before: Counts| {
        before.crashes == 0
            || (since.crashes > 2
                && since.crashes * before.ms > MORE_CRASHES * before.crashes * since.ms)
    };
    if since.crashes == 0
        || !is_more(before)
        || !is_more(change.node.up_to(change.at).last(JUST_BEFORE_MS))
    {
        return None;
    }

    let elsewhere: u64 = change
        .others
        .iter()
        .map(|other| other.since(change.from).crashes)
        .sum();
    let certainty = match change.compared().since(change.from).crashes {
        _ if MORE_CRASHES * elsewhere >= since.crashes => Certainty::Explained,
        0 => Certainty::Suspected,
        _ => Certainty::Clear,
    };
    let others = if change.others.is_empty() {
        String::new()
    } else {
        format!(", {elsewhere} on other nodes")
    };
    let crashed = count(since.crashes, "worker");
    let figures = format!(
        "{crashed} crashed since the change, {} before{others}",
        before.crashes
    );
    Some(Finding {
        harm: Harm::Crashes,
        certainty,
        figures,
    })
}
