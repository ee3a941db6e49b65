//! The result of a verdict on traffic: which harm was seen, and how certain it is that the change
//! caused it.

use std::cmp::Reverse;

use kctl_protocol::codes::Code;
use kctl_protocol::intent::Effect;

use super::routes::TestedRequests;

/// The kinds of harm, gravest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// Workers end abnormally.
    Crashes,
    /// Uncaught errors that a plugin did not have before. [`super::judge`] sees only counts, which
    /// name no plugin, so this finding comes from `NodeTraffic`.
    Throws,
    /// More 5xx, and Kong's logs do not attribute them to upstreams.
    ServerErrors,
    /// More 5xx from upstreams. A plugin causes them too if it sets a wrong target.
    UpstreamErrors,
    /// More 4xx or redirects in place of successes.
    Rejections,
    /// Rejections that leave a route no success, and that no rate limit explains.
    LockOut,
    /// Successes in place of a route's steady 401s and 403s.
    Admissions,
    /// Requests take much longer, or get no answer.
    Slowness,
}

impl Harm {
    pub const ALL: [Self; 8] = [
        Self::Crashes,
        Self::Throws,
        Self::ServerErrors,
        Self::UpstreamErrors,
        Self::Rejections,
        Self::LockOut,
        Self::Admissions,
        Self::Slowness,
    ];

    pub fn effect(self) -> Effect {
        match self {
            Self::Crashes | Self::Throws => Effect::Fault,
            Self::ServerErrors | Self::UpstreamErrors => Effect::ServerErrors,
            Self::Rejections => Effect::Limit,
            Self::LockOut => Effect::LockOut,
            Self::Admissions => Effect::Opening,
            Self::Slowness => Effect::Slowness,
        }
    }

    pub fn code(self) -> Code {
        match self {
            Self::Crashes => Code::WORKERS_CRASH,
            Self::Throws => Code::PLUGIN_THROWS,
            Self::ServerErrors | Self::UpstreamErrors => Code::ERRORS_ROSE,
            Self::Rejections | Self::LockOut => Code::REJECTIONS_ROSE,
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

/// How much longer the leader watches the traffic to settle a [`Certainty::Suspected`] finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// Not at all, as for a single stray answer.
    None,
    /// Briefly, up to [`kctl_protocol::traffic::WATCH_MS`]. This is for findings about the whole
    /// node, such as crashes.
    OfNode,
    /// For as long as the watch may last. This is for findings about routes, which may have few
    /// requests.
    OfRoute,
}

/// One way in which clients are served worse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrafficFinding {
    pub harm: Harm,
    pub certainty: Certainty,
    pub patience: Patience,
    pub tested: TestedRequests,
    /// A sentence for people, with the figures from before and after the change.
    pub figures: String,
}

impl TrafficFinding {
    pub fn is_clear(&self) -> bool {
        self.certainty == Certainty::Clear
    }

    pub fn is_suspected(&self) -> bool {
        self.certainty == Certainty::Suspected
    }

    /// Whether it gets the brief extension of the node's watch. A suspicion about a route gets that
    /// too, besides its own longer one.
    pub fn awaits_node(&self) -> bool {
        self.is_suspected() && matches!(self.patience, Patience::OfNode | Patience::OfRoute)
    }

    /// Whether it gets the long extension, to wait for more requests on a route.
    pub fn awaits_route(&self) -> bool {
        self.is_suspected() && self.patience == Patience::OfRoute
    }
}

/// Puts the gravest harm first, and of each harm the most certain finding.
pub fn sort_findings(findings: &mut [TrafficFinding]) {
    findings.sort_by_key(|finding| (finding.harm, Reverse(finding.certainty)));
}
