//! Finds what the former release does not repeat: ids, times, counters and random decisions.
//!
//! What varies for one request is ignored for all, because a few samples of another request may be
//! equal by chance.

use std::collections::{BTreeMap, BTreeSet};

use super::ROUNDS;
use super::details::{self, Detail, Details};
use super::outcome::Outcome;
use crate::plan::Plan;
use crate::run::{Exchange, Run};

#[derive(Debug, Default)]
pub(super) struct Noise {
    /// Each set has the outcomes that one request gets by chance.
    outcomes: BTreeSet<BTreeSet<Outcome>>,
    /// Details whose value varies.
    pub values: BTreeSet<Detail>,
    /// Details that come and go.
    pub presence: BTreeSet<Detail>,
}

impl Noise {
    pub fn find(plan: &Plan, former: &[Run]) -> Self {
        let mut noise = Self::default();
        for (index, request) in plan.requests.iter().enumerate() {
            let plugin = request.plugin.as_str();
            let runs = || former.iter().map(|run| run.exchanges_of(index).iter());
            let direct: Vec<Vec<_>> = runs().map(Iterator::collect).collect();
            let bypassed: Vec<Vec<_>> = runs()
                .map(|run| run.filter(|exchange| !exchange.lacks_bypass(plugin)))
                .map(|run| run.map(Exchange::bypassed).collect())
                .collect();
            for runs in [direct, bypassed] {
                noise.add_outcomes(&runs, plugin);
                noise.add_details(&runs.concat(), plugin);
            }
        }
        noise
    }

    /// Whether the former release alone goes from one of these outcomes to the other.
    pub fn explains(&self, former: Outcome, new: Outcome) -> bool {
        self.outcomes
            .iter()
            .any(|outcomes| outcomes.contains(&former) && outcomes.contains(&new))
    }

    /// `runs` has the exchanges of one request in each run.
    fn add_outcomes(&mut self, runs: &[Vec<&Exchange>], plugin: &str) {
        let outcome = |exchange: &&Exchange| Outcome::of(exchange, plugin);
        let runs: Vec<Vec<_>> = runs
            .iter()
            .map(|run| run.iter().map(outcome).collect())
            .collect();

        let runs_disagree = (0..ROUNDS).any(|round| {
            let outcomes: BTreeSet<_> = runs.iter().filter_map(|run| run.get(round)).collect();
            outcomes.len() > 1
        });
        // A single switch is no chance, but a limit that is used up or a cache that is filled.
        let switches_often = runs.iter().any(|run| run.chunk_by(Outcome::eq).count() > 2);
        if runs_disagree || switches_often {
            self.outcomes.insert(runs.into_iter().flatten().collect());
        }
    }

    fn add_details(&mut self, exchanges: &[&Exchange], plugin: &str) {
        let mut first_by_outcome = BTreeMap::<Outcome, Details>::new();
        for exchange in exchanges {
            let details = details::of(exchange);
            let first = first_by_outcome
                .entry(Outcome::of(exchange, plugin))
                .or_insert_with(|| details.clone());
            for detail in first.keys().chain(details.keys()) {
                match (first.get(detail), details.get(detail)) {
                    (Some(one), Some(other)) if one == other => {}
                    (Some(_), Some(_)) => {
                        self.values.insert(detail.clone());
                    }
                    _ => {
                        self.presence.insert(detail.clone());
                    }
                }
            }
        }
    }
}
