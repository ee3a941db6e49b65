//! Decides between routes that may match the same logged request.
//!
//! A log shows at most the method, the host and the path. A route's other tests are hidden.

use kctl_protocol::routes::RouteKey;

use super::rank::Rank;
use super::router::Router;
use crate::matching::condition::Match;

/// One route, or several that a log cannot tell apart.
#[derive(Clone, Copy, Debug)]
pub struct Lookalikes {
    /// Their requests are counted under this key.
    pub key: RouteKey,
    /// The hash of what Kong also tests and the log does not show, such as a header. `None` if one
    /// of the routes has no such test.
    pub hidden_tests: Option<u64>,
}

/// A route, or lookalikes, that may match a request.
#[derive(Debug)]
pub struct RouteCandidate {
    pub routes: Lookalikes,
    /// Its precedence in Kong's router.
    pub rank: Rank,
    /// The result of the tests that the log can answer.
    pub visible_match: Match,
    /// The hash of the route's test of the host, such as an item of `hosts`, that the logged host
    /// has passed.
    pub host_id: Option<u64>,
    /// A plugin of the route replaces the host or method, and nginx logs the new value. This
    /// candidate matches that value, not the one that the client sent and Kong routed by.
    pub is_rewritten: bool,
    /// It matches every host and path.
    pub is_catch_all: bool,
}

impl RouteCandidate {
    pub fn surely_matches(&self) -> bool {
        self.visible_match == Match::Yes && self.routes.hidden_tests.is_none()
    }

    /// Whether it matches whenever `rival` does, and then wins.
    pub fn beats(&self, rival: &Self, router: Router) -> bool {
        if self.visible_match != Match::Yes {
            return false;
        }
        // A request that passes the rival's hidden tests passes equal ones too.
        let has_same_hidden_tests = self.routes.hidden_tests == rival.routes.hidden_tests;
        // If a plugin of the rival has rewritten the request, the client sent other values than the
        // logged ones, and this route may not match those.
        let log_proves_match = self.surely_matches() && !rival.is_rewritten;
        let matches_if_rival_does = log_proves_match || has_same_hidden_tests;
        // The order of Kong's traditional router also depends on whether both routes match by the
        // same item of `hosts`.
        let has_same_host = has_same_hidden_tests && self.host_id == rival.host_id;
        matches_if_rival_does && self.rank.surely_exceeds(&rival.rank, router, has_same_host)
    }
}
