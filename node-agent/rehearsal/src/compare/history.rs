//! Tracks how earlier requests of a rehearsal may have shaped the results of later ones.
//!
//! A rehearsal fakes or lacks a plugin's services, database and files. So a result that needed a
//! lookup in one of them holds only under an assumption, such as "the service answers 500". A
//! plugin with a cache or a circuit breaker can repeat that result without another lookup. The
//! later request then inherits the assumptions of the earlier one.

use std::collections::BTreeMap;

use super::assumptions::{Assumption, Assumptions};
use super::errors;
use super::evidence::{self, Aspect};
use super::outcome::{End, Outcome};
use super::upgrade::{Case, Round};
use crate::run::{Exchange, Lines, MissingPart};
use crate::stubs::ServiceAnswer;

/// A result that a cache can repeat.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Symptom {
    /// An uncaught error at this place in the code.
    Error(String),
    /// The new release fails the request with this status, or with a hang or a crash.
    Failure(End),
    /// The former and the new release's outcomes, which differ.
    Change(Outcome, Outcome),
}

/// What earlier requests may have left in the plugin. Record them in the order of the plan.
#[derive(Default)]
pub(super) struct History {
    /// The cacheable assumptions under which each symptom first appeared.
    by_symptom: BTreeMap<Symptom, Assumptions>,
    /// By route: the new release's first lookup or 5xx of the upstream, which may have tripped a
    /// circuit breaker.
    breaker_causes: BTreeMap<String, Assumptions>,
    /// By route: the lookups that the new release skipped when a request was repeated.
    cached_by_route: BTreeMap<String, Assumptions>,
    /// The same lookups, by the plugin's lines of code that ran during that cache hit.
    cached_by_lines: BTreeMap<Lines, Assumptions>,
    /// The new release has called an external service in some request so far.
    has_asked_service: bool,
    /// All assumptions under which the former release has denied a request.
    pub former_denials: Assumptions,
}

impl History {
    /// Learns from each round, that is each time that the request of `case` was sent.
    pub fn record(&mut self, case: &Case<'_>) {
        let upgrade = case.upgrade;
        let route = case.name_route();
        let mut earlier_lookups = Assumptions::new();
        for round in &case.rounds {
            if case.is_denied(round.former) {
                // `Passage` asks for the assumptions that kept the request from the upstream.
                let denial = evidence::derive(case, upgrade.former, round.former, Aspect::Passage);
                self.former_denials.extend(denial);
            }
            self.has_asked_service |= has_need(round.new, upgrade.plugin, MissingPart::Service);

            let mut lookups = evidence::derive(case, upgrade.new, round.new, Aspect::Answer);
            lookups.retain(Assumption::may_be_cached);
            // A lookup that the previous round made and this one did not was served from a cache.
            let skipped = &earlier_lookups - &lookups;
            self.record_cache_hit(case, &round.new.lines, &skipped);

            // A circuit breaker may trip on a lookup, or on a 5xx of the upstream that it reads.
            keep_first(&mut self.breaker_causes, &route, &lookups);
            let reads_status = has_need(round.new, upgrade.plugin, MissingPart::UpstreamStatus);
            if reads_status && case.request.stubs.upstream.status >= 500 {
                let failure = Assumptions::from([Assumption::UpstreamFailedBefore]);
                keep_first(&mut self.breaker_causes, &route, &failure);
            }
            earlier_lookups = lookups;
        }
    }

    /// Notes which lookups the case's route takes from a cache. If `lines_run` equal an earlier
    /// cache hit's on any route, this round has hit the same cache, even if `skipped` is empty.
    fn record_cache_hit(&mut self, case: &Case<'_>, lines_run: &Lines, skipped: &Assumptions) {
        if !lines_run.is_empty() {
            keep_first(&mut self.cached_by_lines, lines_run, skipped);
        }
        let cached = self.cached_by_lines.get(lines_run).unwrap_or(skipped);
        keep_first(&mut self.cached_by_route, &case.name_route(), cached);
    }

    /// Returns the assumptions on which the new release's result rests, including the inherited
    /// ones. `aspect` selects the part of the result, such as the client's answer or an uncaught
    /// error. Remembers the lookups for later requests with the same symptom.
    pub fn assume(&mut self, case: &Case<'_>, round: Round<'_>, aspect: Aspect<'_>) -> Assumptions {
        let mut assumptions = evidence::derive(case, case.upgrade.new, round.new, aspect);
        // The faked service gives the planned answer. The plugin may have cached it, even if this
        // request did not ask. By default the service refuses to connect, which is no answer.
        let answer = &case.request.stubs.service;
        if self.has_asked_service && *answer != ServiceAnswer::Refuses {
            assumptions.insert(Assumption::Service {
                plugin: case.upgrade.plugin.to_owned(),
                answer: answer.clone(),
            });
        }
        let Some(symptom) = find_symptom(case, round, aspect) else {
            return assumptions;
        };
        // A result without lookups of its own inherits those that may have filled a cache.
        let mut lookups = assumptions.clone();
        lookups.retain(Assumption::may_be_cached);
        if lookups.is_empty()
            && let Some(earlier) = self.find_inherited(&symptom, &case.name_route())
        {
            lookups.clone_from(earlier);
        }
        if !lookups.is_empty() {
            assumptions.extend(lookups.iter().cloned());
            self.by_symptom.entry(symptom).or_insert(lookups);
        }
        assumptions
    }

    /// The earlier assumptions that may explain `symptom`: those of the same symptom, or else those
    /// of the route.
    fn find_inherited(&self, symptom: &Symptom, route: &str) -> Option<&Assumptions> {
        let by_route = match symptom {
            // A circuit breaker can explain a failing status. Other symptoms need a cache.
            Symptom::Failure(End::Status(_)) => &self.breaker_causes,
            _ => &self.cached_by_route,
        };
        self.by_symptom.get(symptom).or(by_route.get(route))
    }
}

fn find_symptom(case: &Case<'_>, round: Round<'_>, aspect: Aspect<'_>) -> Option<Symptom> {
    // `generalize` treats all statuses that come from the upstream as the same.
    let former = case.outcome_of(round.former).generalize();
    let new = case.outcome_of(round.new).generalize();
    match aspect {
        Aspect::Error(call) => Some(Symptom::Error(errors::locate(call))),
        Aspect::Answer if new.is_failure() => Some(Symptom::Failure(new.end)),
        _ => (former != new).then_some(Symptom::Change(former, new)),
    }
}

/// Stores `assumptions` under `key`, unless they are empty or the key already has some.
fn keep_first<K: Clone + Ord>(
    map: &mut BTreeMap<K, Assumptions>,
    key: &K,
    assumptions: &Assumptions,
) {
    if !assumptions.is_empty() {
        map.entry(key.clone())
            .or_insert_with(|| assumptions.clone());
    }
}

/// Whether the plugin asked for `need`, which the rehearsal fakes or lacks, during the request.
pub(super) fn has_need(exchange: &Exchange, plugin: &str, need: MissingPart) -> bool {
    let mut calls = exchange.calls.iter();
    calls.any(|call| call.plugin == plugin && call.needs.contains(&need))
}
