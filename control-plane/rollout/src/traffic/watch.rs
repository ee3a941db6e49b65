//! The rules of a *watch*: for how long a wave waits for traffic on a node that has loaded a
//! release, and which nodes it is compared with (its *peers*).
//!
//! A watch ends after [`WATCH_REQUESTS`] requests or at its time limit, whichever comes first.
//! If the release seems to harm requests, the watch is extended to [`WATCH_MS`]. [`RouteWatch`]
//! has the rules for single routes, which may need longer.
//!
//! The rules take plain values, so that the seeded rollouts of `tests/core/verdict.rs` can run
//! them.

mod routes;

use kctl_shared::traffic::{WATCH_MS, WATCH_REQUESTS};

pub use routes::RouteWatch;
pub(super) use routes::{ROUTE_REQUESTS, predict_requests};

/// The limit of a brief watch: enough to find what fails on one node alone.
pub(super) const BRIEF_WATCH_MS: u64 = 1_500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchLength {
    /// For the first wave that has traffic.
    Full,
    /// For later waves, and for all if the policy only reports harm without stopping the rollout.
    Brief,
}

impl WatchLength {
    pub fn limit_ms(self) -> u64 {
        match self {
            Self::Full => WATCH_MS,
            Self::Brief => BRIEF_WATCH_MS,
        }
    }
}

/// How far the watch of one node has got.
#[derive(Clone, Copy, Debug)]
pub struct WatchProgress {
    pub length: WatchLength,
    pub watched_ms: u64,
    /// `None` if the agent cannot count requests.
    pub requests: Option<u64>,
    /// Kong may have configurations of the plugin. Without any, no request would run it.
    pub is_plugin_in_use: bool,
    /// A peer's reports do not cover a full watch yet.
    pub has_lagging_peer: bool,
}

impl WatchProgress {
    /// Whether the wave still waits for this node. Judges the traffic only if the result matters.
    pub fn is_open(self, is_harm_suspected: impl FnOnce() -> bool) -> bool {
        self.needs_more_traffic() || (self.can_be_extended() && is_harm_suspected())
    }

    fn needs_more_traffic(self) -> bool {
        let has_time_left = self.watched_ms < self.length.limit_ms();
        let has_enough_requests = self.requests.is_some_and(|count| count >= WATCH_REQUESTS);
        self.is_plugin_in_use && has_time_left && !has_enough_requests
    }

    /// Traffic can be compared only up to the peers' last reports. So the extension lasts beyond
    /// [`WATCH_MS`] until a lagging peer reports again, or no longer counts as a peer.
    fn can_be_extended(self) -> bool {
        self.watched_ms < WATCH_MS || self.has_lagging_peer
    }
}

/// The nodes with traffic that a changed node can be compared with.
#[derive(Debug)]
pub struct PeerCandidates<T> {
    /// Nodes that were not told to load the release yet.
    pub unchanged: Vec<T>,
    pub of_earlier_waves: Vec<T>,
}

impl<T> PeerCandidates<T> {
    /// Chooses a node's peers. For the last wave, earlier waves stand in for unchanged nodes.
    pub fn choose(&self, is_in_current_wave: bool) -> &[T] {
        if self.unchanged.is_empty() && is_in_current_wave {
            &self.of_earlier_waves
        } else {
            &self.unchanged
        }
    }
}
