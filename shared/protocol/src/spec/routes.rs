//! Traffic by route. A plugin often runs for a small part of a node's requests, so harm on its
//! routes hardly shows in the node's [`crate::timeline`].
//!
//! 1. The agent always counts Kong's responses by route, in a [`RouteLedger`]. So
//!    each route has a baseline when a change begins.
//! 2. During a change, the leader names the routes that it affects, in a [`RouteSelector`].
//! 3. The agent looks them up in Kong, which gives a [`RouteSet`], and reports their figures as
//!    [`WatchedRoutes`].
//! 4. Harm may show late. So for some minutes after the change, the agent still sends a short
//!    [`LaterReport`].
//!
//! An access log may not tell some routes apart, for example without the host. Their requests are
//! counted together, like those of one route. Reports never have anything from a request itself.

mod counts;
mod ledger;
mod protocol;
mod recorder;
mod series;
mod trail;
mod trails;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::name::GroupName;

pub use counts::{RouteCounts, TIME_BOUNDS_MS};
pub use ledger::RouteLedger;
pub use protocol::RouteProtocol;
pub use series::{MAX_SPANS, Span, SpanSeries};
pub use trails::{LaterReport, MAX_LISTED_TRAILS, MAX_OVERTIME_MS, RouteTrail, WatchedSets};

/// A report lists at most this many routes for one change, and as many [`Pool`]s of routes.
pub const MAX_LISTED_ROUTES: usize = 64;
/// By default, a change waits at most this many milliseconds for requests on its routes.
pub const ROUTE_WATCH_MS: u64 = 30_000;

/// The changes in progress, each under a key that the leader chooses.
pub type RouteWatches = BTreeMap<String, RouteSelector>;

/// The key of a revision of a group's configurations in [`RouteWatches`].
pub fn revision_key(group: &GroupName, revision: u32) -> String {
    format!("{group}/{revision}")
}

/// The routes that a change affects: those of `plugin` and those of `scopes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteSelector {
    /// Selects the routes for which Kong has an enabled configuration of this plugin.
    pub plugin: Option<String>,
    pub scopes: BTreeSet<RouteScope>,
    /// Set once the change has ended: for this long, its routes are part of the [`LaterReport`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_ms: Option<u64>,
}

/// The routes of one plugin configuration. Without a route and a service, these are all routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RouteScope {
    /// A name or an id, as is `service`.
    pub route: Option<String>,
    pub service: Option<String>,
    /// Only some of their requests are affected, such as those of one consumer.
    pub is_partial: bool,
}

/// Identifies a route, or routes that are counted together. It is the same on every node.
pub type RouteKey = u64;

/// What a [`RouteSelector`] selects on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteSet {
    /// How many of Kong's routes it selects.
    pub route_count: u32,
    /// How many of them serve TCP, TLS or UDP.
    pub stream_route_count: u32,
    /// The selected routes.
    pub members: BTreeMap<RouteKey, RouteLabel>,
    pub pools: BTreeMap<RouteKey, Pool>,
}

/// Two or more routes whose answers are also counted together, because they run the same code.
///
/// The routes of one configuration are a pool. If they differ in their other plugins, each set of
/// plugins has a smaller pool too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pool {
    /// Such as "service shop" or "routes like pay".
    pub name: String,
    pub members: Vec<RouteKey>,
}

impl Pool {
    /// Maps the key of a route or pool to the key of its candidate pool, and back.
    ///
    /// A log may show the route of successful requests, but not of failed ones. The failures then
    /// count under "orders or shop", which has no earlier traffic to compare with. Both routes are
    /// candidates for them, so each gets a pool of its own requests plus those failures.
    pub fn flip_candidate_key(key: RouteKey) -> RouteKey {
        !key
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteLabel {
    /// The route's name or id. For several routes: "orders or shop", "orders or 7 others".
    pub name: String,
    #[serde(default)]
    pub protocol: RouteProtocol,
    /// It stands for several routes.
    pub is_ambiguous: bool,
    /// The change surely affects every request that is counted under this label. If false, that
    /// depends on something that the log does not show, such as the consumer.
    pub is_certain: bool,
    /// Other routes have the same configuration and plugins. Requests on any route of their
    /// [`Pool`] test this one too.
    #[serde(default)]
    pub is_pooled: bool,
}

/// The part of a traffic report that is about routes. It is empty unless a change is watched.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteReport {
    /// Every answer of the node, whether its route is known or not.
    pub all: SpanSeries,
    /// By the keys of [`RouteWatches`]. A key is missing until the agent has looked its routes up.
    pub watches: BTreeMap<String, WatchedRoutes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later: Option<LaterReport>,
}

/// The traffic of the routes that one change affects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedRoutes {
    /// Why the agent cannot count by route. The other fields are empty then.
    pub unknown: Option<String>,
    pub route_count: u32,
    #[serde(default)]
    pub stream_route_count: u32,
    /// The sum over the routes with [`RouteLabel::is_certain`], listed or not.
    pub total: SpanSeries,
    /// Routes that have had requests: those whose answers changed most, and then the busiest.
    pub listed: BTreeMap<RouteKey, RouteTraffic>,
    /// Like `listed`, for [`Pool`]s.
    #[serde(default)]
    pub pools: BTreeMap<RouteKey, RouteTraffic>,
    /// More routes or pools have had requests than are listed.
    pub omits_routes: bool,
    /// The answers of an omitted route have clearly changed.
    pub omits_changes: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteTraffic {
    pub label: RouteLabel,
    pub series: SpanSeries,
}
