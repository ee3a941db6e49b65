//! Chooses the findings that a traffic summary mentions, and words each with its verdict.
//!
//! A finding says that a node's traffic got worse after a change. It is clear if the change caused
//! that, suspected if it is too early to tell, and explained if there is another cause.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kctl_protocol::routes::RouteCounts;
use kctl_protocol::statistics::Share;

use super::TrafficSummary;
use crate::traffic::changed_node::ChangedNode;
use crate::traffic::verdict::finding::{Certainty, Harm, TrafficFinding};
use crate::traffic::verdict::routes::DRASTIC;

/// Which of the nodes' requests can have run the change.
#[derive(Clone, Copy)]
pub(super) enum Exposure {
    Unknown,
    /// None, because the plugin has no configurations.
    Unused,
    /// Only the requests on the change's routes, which got these answers.
    Routes(RouteCounts),
}

impl Exposure {
    pub fn may_cause(self, harm: Harm) -> bool {
        match (self, harm) {
            // A plugin's timers run without any request.
            (Self::Unknown, _) | (_, Harm::Crashes | Harm::Throws) => true,
            (Self::Unused, _) => false,
            (Self::Routes(counts), Harm::ServerErrors | Harm::UpstreamErrors) => {
                counts.server_errors > 0
            }
            (Self::Routes(counts), Harm::Rejections | Harm::LockOut) => {
                counts.client_errors > 0 || counts.redirects > 0
            }
            // `Admissions` are successes where a route used to answer 401 or 403.
            (Self::Routes(counts), Harm::Admissions | Harm::Slowness) => counts.answers() > 0,
        }
    }
}

pub(super) struct ReportedFinding<'a> {
    node: &'a str,
    has_peers: bool,
    pub finding: &'a TrafficFinding,
}

/// The most certain finding of each kind of harm, which stands for all others.
pub(super) fn select_findings<'a>(
    nodes: &'a [ChangedNode<'_>],
    exposure: Exposure,
) -> Vec<ReportedFinding<'a>> {
    let mut selected = Vec::new();
    for node in nodes {
        for finding in &node.findings {
            if is_worth_reporting(finding, exposure) {
                selected.push(ReportedFinding {
                    node: node.traffic.node.as_str(),
                    has_peers: node.has_peers,
                    finding,
                });
            }
        }
    }
    selected.sort_by_key(|reported| (Reverse(reported.finding.certainty), reported.finding.harm));
    let mut codes = BTreeSet::new();
    selected.retain(|reported| codes.insert(reported.finding.harm.code()));
    selected
}

fn is_worth_reporting(finding: &TrafficFinding, exposure: Exposure) -> bool {
    // A node is always slow in the first moments after a reload. So mention suspected slowness only
    // if the leader would wait for more requests on a route because of it.
    if finding.harm == Harm::Slowness && finding.is_suspected() {
        return finding.awaits_route();
    }
    // A lock-out repeats the figures of its rejections.
    if finding.harm == Harm::LockOut {
        return finding.is_clear();
    }
    finding.is_clear() || exposure.may_cause(finding.harm)
}

impl ReportedFinding<'_> {
    /// Adds the finding as a warning, or as a plain clause if it has another cause or is minor. A
    /// suspected rise to a small share of 4xx is minor, because wrong keys cause that by chance.
    pub fn add_to(&self, summary: &mut TrafficSummary, exposure: Exposure) {
        let is_minor = match (self.finding.harm, exposure) {
            (Harm::Rejections, Exposure::Routes(counts)) => {
                Share::new(
                    u64::from(counts.client_errors) + u64::from(counts.redirects),
                    counts.answers(),
                )
                .ratio()
                    < DRASTIC
            }
            _ => false,
        };
        // After any finding, the summary may no longer claim that the answers are fine.
        summary.has_doubtful_answers = true;
        if self.finding.is_clear() || (self.finding.is_suspected() && !is_minor) {
            summary.add_warnings([self.describe()]);
        } else {
            summary.clauses.push(self.describe());
        }
    }

    /// The verdict comes first, so that chance is not read as harm.
    fn describe(&self) -> String {
        let verdict = match (self.finding.certainty, self.finding.harm) {
            (Certainty::Clear, _) => "a clear difference",
            (Certainty::Suspected, Harm::Crashes | Harm::Throws) => "too early to tell",
            (Certainty::Suspected, _) => "too few requests to tell from chance",
            (Certainty::Explained, Harm::Rejections) => {
                "other nodes have it too, or as many requests succeed as before"
            }
            (Certainty::Explained, Harm::Admissions) => {
                "other nodes have it too, or the change ends a lock-out"
            }
            (Certainty::Explained, Harm::UpstreamErrors | Harm::Slowness) if !self.has_peers => {
                "an upstream fails by itself"
            }
            (Certainty::Explained, _) => "other nodes have it too",
        };
        format!("{verdict}: on {} {}", self.node, self.finding.figures)
    }
}
