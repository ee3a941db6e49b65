//! Decides between routes that may match the same logged request.

use kctl_protocol::routes::RouteKey;

use super::rank::Rank;
use super::router::Router;
use crate::matching::condition::Match;

/// One route, or several that a log cannot tell apart.
#[derive(Clone, Copy, Debug)]
pub struct Cohort {
    pub key: RouteKey,
    /// The hash of what Kong also tests and the log does not show, such as a header. `None` if one
    /// of the routes has no such test.
    pub hidden_tests: Option<u64>,
}

/// A cohort that may match a request.
#[derive(Debug)]
pub struct CohortMatch {
    pub cohort: Cohort,
    pub rank: Rank,
    /// The result of the tests that the log can answer.
    pub visible_match: Match,
    /// The hash of the test that the logged host has passed.
    pub host_id: Option<u64>,
    /// It matches if a plugin has replaced the client's host or method.
    pub is_rewritten: bool,
    /// It matches every host and path.
    pub is_catch_all: bool,
}

impl CohortMatch {
    pub fn surely_matches(&self) -> bool {
        self.visible_match == Match::Yes && self.cohort.hidden_tests.is_none()
    }

    /// Whether it matches whenever `rival` does, and then wins.
    pub fn beats(&self, rival: &Self, router: Router) -> bool {
        let has_same_hidden_tests = self.cohort.hidden_tests == rival.cohort.hidden_tests;
        // If the rival has rewritten the request, a match of the logged values proves nothing.
        let matches_by_log = self.cohort.hidden_tests.is_none() && !rival.is_rewritten;
        let has_same_host = has_same_hidden_tests && self.host_id == rival.host_id;
        self.visible_match == Match::Yes
            && (matches_by_log || has_same_hidden_tests)
            && self.rank.surely_exceeds(&rival.rank, router, has_same_host)
    }
}
