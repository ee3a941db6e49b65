//! Judges each request of an upgrade, in the steps that `compare.rs` lists.

use std::collections::BTreeSet;

use kctl_shared::rehearsal::{DifferenceKind, Severity};

use super::needs::Excuses;
use super::outcome::Outcome;
use super::report::{Change, Findings};
use super::{ROUNDS, Upgrade, details, needs};
use crate::plan::{Origin, Request, Route};
use crate::run::{Answer, Exchange, Phase};

const ENDED_EARLY: &str = "a hang, a crash or the time limit ended the rehearsal";

/// What both releases did with a request in the same round.
#[derive(Clone, Copy)]
pub(super) struct Pair<'a> {
    pub former: &'a Exchange,
    pub new: &'a Exchange,
}

impl Pair<'_> {
    /// The request without the other plugins that answered it.
    fn bypassed(self) -> Self {
        Self {
            former: self.former.bypassed(),
            new: self.new.bypassed(),
        }
    }
}

/// The changes of a request, or the reason why it was not rehearsed.
type Judgement = Result<Vec<Change>, String>;

impl Upgrade<'_> {
    pub(super) fn compare_requests(&self, findings: &mut Findings) {
        let mut excuses = Excuses::default();
        for (index, request) in self.requests() {
            if let Err(reason) = self.compare_request(index, request, &mut excuses, findings) {
                let place = match request.origin {
                    Origin::Generated(_) => self.name_route(index, request),
                    Origin::Probe => name_request(request),
                };
                findings.add_gap(index, place, reason);
            }
        }
    }

    /// Adds the changes of one request. The error says why it does not count as rehearsed.
    fn compare_request(
        &self,
        index: usize,
        request: &Request,
        excuses: &mut Excuses,
        findings: &mut Findings,
    ) -> Result<(), String> {
        let mut rounds = self.pair_rounds(index);
        let place = self.name_route(index, request);
        let name = name_request(request);

        let worst = self.choose_worst_severity(index, request);
        let judgement = self.judge(request, &rounds, excuses);
        for change in judgement.iter().flatten() {
            findings.add_for_request(index, &place, &name, change.clone().at_most(worst));
        }

        if judgement.is_err()
            && let Some(change) = self.find_excused_opening(request, &rounds)
        {
            findings.add_for_request(index, &place, &name, change.at_most(Severity::Warning));
        }

        rounds.retain(|pair| {
            !pair.former.lacks_bypass(self.plugin) && !pair.new.lacks_bypass(self.plugin)
        });
        let first = *rounds.first().ok_or(ENDED_EARLY)?;
        let bypass = first.former.bypass.as_ref().or(first.new.bypass.as_ref());
        if let Some(bypass) = bypass {
            let skipped = Vec::from_iter(bypass.skipped.clone()).join(", ");
            let name = format!("{name}, skipping {skipped}");
            let rounds: Vec<_> = rounds.iter().map(|pair| pair.bypassed()).collect();
            for change in self.judge(request, &rounds, excuses)? {
                findings.add_for_request(index, &place, &name, change.at_most(Severity::Warning));
            }
        }
        // A bypass is enough to rehearse a configuration. A probe is meant for the whole route.
        if bypass.is_none() || request.origin == Origin::Probe {
            judgement?;
        }
        self.check_plugin_was_tested(request, first.bypassed())
    }

    /// No real client is a consumer without credentials, or gets around a plugin. So the changes of
    /// such requests only warn, as those of a bypass do.
    fn choose_worst_severity(&self, index: usize, request: &Request) -> Severity {
        let lacks_plugin = self
            .find_route(index, request)
            .is_some_and(|route| !route.plugins.is_disjoint(&self.new.unserved_plugins));
        if lacks_plugin || request.consumer_id().is_some() {
            Severity::Warning
        } else {
            Severity::Failure
        }
    }

    fn pair_rounds(&self, index: usize) -> Vec<Pair<'_>> {
        let former = self.former.exchanges_of(index);
        let pairs = former.iter().zip(self.new.exchanges_of(index));
        pairs
            .map(|(former, new)| Pair { former, new })
            .take(ROUNDS)
            .collect()
    }

    fn judge(&self, request: &Request, rounds: &[Pair<'_>], excuses: &mut Excuses) -> Judgement {
        let mut changes = BTreeSet::new();
        for pair in rounds {
            match self.judge_outcome(request, *pair, excuses) {
                Ok(change) => changes.extend(change),
                Err(reason) if changes.is_empty() => return Err(reason),
                Err(_) => break,
            }
        }
        Ok(match changes.pop_first() {
            Some(worst) => vec![worst],
            None => details::compare(self, rounds),
        })
    }

    fn judge_outcome(
        &self,
        request: &Request,
        pair: Pair<'_>,
        excuses: &mut Excuses,
    ) -> Result<Option<Change>, String> {
        let former = Outcome::of(pair.former, self.plugin);
        let new = Outcome::of(pair.new, self.plugin);
        if self.has_stopped_checking(pair) {
            return Ok(Some(self.classify(request, pair)));
        }

        if let Some(reason) = self.find_need(pair).or_else(|| excuses.recall(former, new)) {
            excuses.remember(former, new, &reason);
            return Err(if former == new {
                reason
            } else {
                format!("{reason} (without it: {former} → {new})")
            });
        }
        if former == new {
            Ok(None)
        } else if pair.former.answer == Answer::TimedOut {
            Err("the former release does not answer in time".into())
        } else if self.noise.explains(former, new) {
            Err("the former release's answers vary".into())
        } else {
            Ok(Some(self.classify(request, pair)))
        }
    }

    /// A release that lets requests in while its peer is down gets no verdict, but users should know.
    fn find_excused_opening(&self, request: &Request, rounds: &[Pair<'_>]) -> Option<Change> {
        let pair = *rounds.first()?;
        let change = self.classify(request, pair);
        (change.kind == DifferenceKind::Opened && self.find_need(pair).is_some()).then_some(change)
    }

    fn find_need(&self, pair: Pair<'_>) -> Option<String> {
        let need_of = |exchange, run| {
            needs::find_in_exchange(exchange, self.plugin)
                .or_else(|| needs::find_in_background(run, self.plugin))
        };
        let own_need = need_of(pair.new, self.new);
        // What the former release lacked cannot make the new one throw.
        if Outcome::of(pair.new, self.plugin).is_breakdown() {
            return own_need;
        }
        own_need.or_else(|| need_of(pair.former, self.former))
    }

    /// Whether the plugin denied a request that now passes without a look from the plugin. A
    /// network would not change that.
    fn has_stopped_checking(&self, pair: Pair<'_>) -> bool {
        let is_checked = pair.new.calls.iter().any(|call| {
            call.plugin == self.plugin && matches!(call.phase, Phase::Rewrite | Phase::Access)
        });
        pair.former.answered_by() == Some(self.plugin) && pair.new.upstream.is_some() && !is_checked
    }

    /// Equal results prove nothing if neither release got to do its work.
    fn check_plugin_was_tested(&self, request: &Request, pair: Pair<'_>) -> Result<(), String> {
        let both = [pair.former, pair.new];
        let mut calls = both.iter().flat_map(|exchange| &exchange.calls);
        let has_failed = |exchange: &&Exchange| Outcome::of(exchange, self.plugin).is_breakdown();

        if both.iter().all(has_failed) {
            return Err("the request fails with both releases".into());
        }
        if !calls.any(|call| call.plugin == self.plugin) {
            return Err(format!("Kong does not call {} for it", self.plugin));
        }
        match (&request.origin, &pair.former.route_id) {
            (Origin::Generated(sample), Some(route_id)) if *route_id != sample.route_id => {
                Err("another route takes its requests".into())
            }
            (_, None) if pair.former.answered_by().is_none() => {
                Err("no route matches the request".into())
            }
            _ => Ok(()),
        }
    }

    fn find_route(&self, index: usize, request: &Request) -> Option<&Route> {
        let route_id = match &request.origin {
            Origin::Generated(sample) => Some(&sample.route_id),
            Origin::Probe => {
                let exchange = self.former.exchanges_of(index).first();
                exchange.and_then(|exchange| exchange.route_id.as_ref())
            }
        };
        self.plan.routes.get(route_id?)
    }

    fn name_route(&self, index: usize, request: &Request) -> String {
        match self.find_route(index, request) {
            Some(route) => format!("route {}", route.label),
            None => "no route".into(),
        }
    }
}

fn name_request(request: &Request) -> String {
    let method = &request.head.method;
    match &request.origin {
        Origin::Probe => format!("probe {}", request.head),
        Origin::Generated(sample) if sample.consumer_id.is_some() => {
            format!("{method} as a consumer")
        }
        Origin::Generated(_) => format!("{method} without credentials"),
    }
}
