//! Decides how long a wave waits for traffic on a node that has loaded a release. Also chooses the
//! node's peers: the nodes that its traffic is compared with.
//!
//! The watch of a node ends after [`WATCH_REQUESTS`] requests, or at a time limit. If the release
//! seems to harm requests, it goes on for at least [`WATCH_MS`] in all, to rule out chance.

use kctl_protocol::traffic::{WATCH_MS, WATCH_REQUESTS};

use super::Awaited;

/// The limit of a brief watch: enough to find what fails on one node alone.
pub(in crate::traffic) const BRIEF_WATCH_MS: u64 = 1_500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchLength {
    /// For the first wave that has traffic.
    Full,
    /// For later waves, and for all if the policy only reports harm without stopping the rollout.
    Brief,
}

/// How far the watch of one node has got.
#[derive(Clone, Copy, Debug)]
pub struct WatchProgress {
    pub length: WatchLength,
    /// The agent counts requests by route. A separate check, `RouteWatch`, then waits for requests
    /// on the routes that run the plugin.
    pub counts_by_route: bool,
    pub watched_ms: u64,
    /// `None` if the agent cannot count requests.
    pub requests: Option<u64>,
    /// Kong may have configurations of the plugin. Without any, no request would run it.
    pub is_plugin_in_use: bool,
    /// A peer has not yet reported its traffic for the whole time of a full watch.
    pub has_lagging_peer: bool,
}

impl WatchProgress {
    /// Returns what the wave still waits for on this node.
    pub fn find_awaited(self, is_harm_suspected: bool) -> Option<Awaited> {
        if self.needs_more_traffic() {
            return Some(Awaited::Requests);
        }
        (is_harm_suspected && self.can_be_extended()).then_some(Awaited::Proof)
    }

    fn needs_more_traffic(self) -> bool {
        // A brief time is enough if `RouteWatch` waits for this node too. It does not wait for a
        // node without requests. That node may only have been drained, so it gets the full time.
        let are_routes_watched = self.counts_by_route && self.requests != Some(0);
        let limit_ms = if self.length == WatchLength::Full && !are_routes_watched {
            WATCH_MS
        } else {
            BRIEF_WATCH_MS
        };
        let has_time_left = self.watched_ms < limit_ms;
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
    /// Chooses a node's peers: the unchanged nodes. If none is left, the current wave is compared
    /// with earlier waves. Their own nodes then have no peers.
    pub fn choose(&self, is_in_current_wave: bool) -> &[T] {
        if self.unchanged.is_empty() && is_in_current_wave {
            &self.of_earlier_waves
        } else {
            &self.unchanged
        }
    }
}
