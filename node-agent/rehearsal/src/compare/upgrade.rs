//! The input of every step of the comparison.

use kctl_shared::rehearsal::IntendedEffects;

use super::ROUNDS;
use super::noise::Noise;
use super::outcome::Outcome;
use crate::plan::{Plan, Request};
use crate::run::{Exchange, Run};

/// The upgrade of one plugin, with one run of each release to compare.
pub(super) struct Upgrade<'a> {
    /// The name of the tested plugin.
    pub plugin: &'a str,
    pub intended: IntendedEffects,
    pub plan: &'a Plan,
    pub noise: &'a Noise,
    /// The first of `all_former_runs`.
    pub former: &'a Run,
    pub all_former_runs: &'a [Run],
    pub new: &'a Run,
}

/// What both releases did when they got the same request for the n-th time.
#[derive(Clone, Copy)]
pub(super) struct Round<'a> {
    pub former: &'a Exchange,
    pub new: &'a Exchange,
}

impl Upgrade<'_> {
    /// The requests that test the plugin, with their positions in the plan.
    pub fn requests(&self) -> impl Iterator<Item = (usize, &Request)> {
        let requests = self.plan.requests.iter().enumerate();
        requests.filter(|(_, request)| request.plugin.as_str() == self.plugin)
    }

    /// The rounds that both runs have of the request at this position in the plan.
    pub fn rounds_of(&self, position: usize) -> Vec<Round<'_>> {
        let former = self.former.exchanges_of(position);
        let new = self.new.exchanges_of(position);
        std::iter::zip(former, new)
            .map(|(former, new)| Round { former, new })
            .take(ROUNDS)
            .collect()
    }

    pub fn outcome_of(&self, exchange: &Exchange) -> Outcome {
        Outcome::of(exchange, self.plugin)
    }
}
