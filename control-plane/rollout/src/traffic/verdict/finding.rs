//! The result of a verdict on traffic: which harm was seen, and how certain it is that the change
//! caused it.

use std::cmp::Reverse;

use kctl_protocol::codes::Code;
use kctl_protocol::routes::RouteKey;
use kctl_state::state::operation::Accepted;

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
    /// More 4xx in place of successes.
    Rejections,
    /// Successes in place of a route's steady 401s and 403s.
    Admissions,
    /// Requests take much longer, or get no answer.
    Slowness,
}

impl Harm {
    pub const ALL: [Self; 7] = [
        Self::Crashes,
        Self::Throws,
        Self::ServerErrors,
        Self::UpstreamErrors,
        Self::Rejections,
        Self::Admissions,
        Self::Slowness,
    ];

    /// The value of `--accept` that allows this harm, if there is one.
    pub fn accept_option(self) -> Option<Accepted> {
        match self {
            Self::Rejections => Some(Accepted::Rejections),
            Self::Admissions => Some(Accepted::Open),
            Self::Slowness => Some(Accepted::Slower),
            Self::Crashes | Self::Throws | Self::ServerErrors | Self::UpstreamErrors => None,
        }
    }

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

/// Where 4xx have replaced a drastic share of the successes. A smaller rise, as from a tighter rate
/// limit, is no lock-out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lockout {
    Route(RouteKey),
    /// Several routes of one configuration, counted together. The key identifies that sum in the
    /// node's report.
    Pool(RouteKey),
    /// All routes of the change together.
    Total,
    /// All requests of the node, on any route.
    Node,
}

/// One way in which clients are served worse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrafficFinding {
    pub harm: Harm,
    pub certainty: Certainty,
    pub patience: Patience,
    /// Set only for [`Harm::Rejections`], and only if the rise is drastic.
    pub lockout: Option<Lockout>,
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
