//! Decides between routes that may match the same logged request.

use kctl_shared::routes::RouteKey;

use super::rank::Rank;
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
pub struct Candidate {
    pub cohort: Cohort,
    pub rank: Rank,
    /// The result of the tests that the log can answer.
    pub visible_match: Match,
}

impl Candidate {
    pub fn surely_matches(&self) -> bool {
        self.visible_match == Match::Yes && self.cohort.hidden_tests.is_none()
    }

    /// Whether it matches whenever `rival` does, and then wins.
    pub fn beats(&self, rival: &Self) -> bool {
        let hidden_tests = self.cohort.hidden_tests;
        let demands_no_more = hidden_tests.is_none() || hidden_tests == rival.cohort.hidden_tests;
        self.visible_match == Match::Yes && demands_no_more && self.rank.surely_exceeds(&rival.rank)
    }
}
