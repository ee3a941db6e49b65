//! The inputs of the comparison: an [`Upgrade`] has the runs of both sides, a [`Case`] one request
//! in them, and a [`Round`] one sending of that request.
//!
//! A run is what one temporary Kong did with the plan's requests. It has an [`Exchange`], the full
//! record, for each sending. An [`Outcome`] reduces that to how the request ended.

use std::collections::BTreeSet;

use kctl_protocol::intent::{Effect, IntendedEffects, is_login_redirect};

use super::evidence::Aspect;
use super::noise::Noise;
use super::outcome::Outcome;
use super::{ROUNDS, errors};
use crate::plan::{PlannedRequest, PlannedRoute, RehearsalPlan};
use crate::run::{Call, Exchange, Run};

/// The change of one plugin's release or configurations, with one run of each side to compare.
pub(super) struct Upgrade<'a> {
    /// The name of the tested plugin.
    pub plugin: &'a str,
    /// The effects that the user allows with `--accept`.
    pub intended: IntendedEffects,
    pub plan: &'a RehearsalPlan,
    /// What varies even with the former release.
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
    /// The noun for messages such as "the former release".
    pub fn name_side(&self) -> &'static str {
        if self.plan.changes_configs() {
            "configuration"
        } else {
            "release"
        }
    }

    /// The requests that test the plugin, with their positions in the plan.
    pub fn requests(&self) -> impl Iterator<Item = (usize, &PlannedRequest)> {
        let requests = self.plan.requests.iter().enumerate();
        requests.filter(|(_, request)| request.plugin.as_str() == self.plugin)
    }

    /// The rounds to compare for the request at this position in the plan: the first [`ROUNDS`],
    /// or more if the plan repeats it more often. A run's further rounds only serve to find noise.
    pub fn rounds_of(&self, position: usize) -> Vec<Round<'_>> {
        let former = self.former.exchanges_of(position);
        let new = self.new.exchanges_of(position);
        std::iter::zip(former, new)
            .map(|(former, new)| Round { former, new })
            .take(ROUNDS.max(self.plan.requests[position].times()))
            .collect()
    }
}

impl Round<'_> {
    /// Whether another plugin answered, and the request was not sent again without it.
    pub fn lacks_bypass(self, plugin: &str) -> bool {
        self.former.lacks_bypass(plugin) || self.new.lacks_bypass(plugin)
    }
}

/// One request, with what both releases did. If another plugin answered it, a second case has its
/// bypass: the same request with that plugin turned off.
pub(super) struct Case<'a> {
    pub upgrade: &'a Upgrade<'a>,
    /// The request's position in the plan.
    pub position: usize,
    pub request: &'a PlannedRequest,
    pub route: Option<&'a PlannedRoute>,
    /// The plugins that were turned off.
    pub skipped: BTreeSet<String>,
    pub rounds: Vec<Round<'a>>,
}

impl<'a> Case<'a> {
    pub fn new(upgrade: &'a Upgrade<'a>, position: usize, request: &'a PlannedRequest) -> Self {
        let rounds = upgrade.rounds_of(position);
        // The route for which the request was generated, and the one that Kong chose.
        let planned = request.sample().map(|sample| &sample.route_id);
        let matched = rounds
            .first()
            .and_then(|round| round.former.route_id.as_ref());
        let route_id = match request.variant {
            // A variant is an edited copy of a request. Its method or path may match another route.
            Some(_) => matched.or(planned),
            None => planned.or(matched),
        };
        let route = route_id.and_then(|id| upgrade.plan.routes.get(id));
        Self {
            upgrade,
            position,
            request,
            route,
            skipped: BTreeSet::new(),
            rounds,
        }
    }

    /// The same request without the plugins that answered it; `None` if it was not sent so.
    pub fn bypass(&self) -> Option<Self> {
        let mut rounds = self.rounds.clone();
        rounds.retain(|round| !round.lacks_bypass(self.upgrade.plugin));
        let Round { former, new } = *rounds.first()?;
        let bypass = new.bypass.as_ref().or(former.bypass.as_ref())?;
        // Take each side's bypass. A side that needed none keeps the exchange as it was sent.
        for round in &mut rounds {
            round.former = round.former.bypass_or_self();
            round.new = round.new.bypass_or_self();
        }
        Some(Self {
            skipped: bypass.skipped.clone(),
            rounds,
            ..*self
        })
    }

    pub fn name_route(&self) -> String {
        match self.route {
            Some(route) => format!("route {}", route.label),
            None => "no route".into(),
        }
    }

    pub fn matches_no_route(&self) -> bool {
        // A global plugin may answer before Kong looks for a route.
        self.rounds
            .iter()
            .all(|round| round.former.route_id.is_none() && round.former.answered_by().is_none())
    }

    pub fn outcome_of(&self, exchange: &Exchange) -> Outcome {
        Outcome::of(exchange, self.upgrade.plan, self.request)
    }

    pub fn find_error<'e>(&self, exchange: &'e Exchange) -> Option<&'e Call> {
        errors::find(exchange, self.upgrade.plan, self.upgrade.plugin)
    }

    pub fn list_rounds_with_equal_outcomes(&self) -> impl Iterator<Item = Round<'a>> {
        let rounds = self.rounds.iter().copied();
        rounds.filter(|round| self.outcome_of(round.former) == self.outcome_of(round.new))
    }

    /// Whether the two releases end any round differently.
    pub fn has_other_outcome(&self) -> bool {
        self.rounds
            .iter()
            .any(|round| self.outcome_of(round.former) != self.outcome_of(round.new))
    }

    /// Whether a request that was denied now passes.
    pub fn is_opened(&self) -> bool {
        let mut rounds = self.rounds.iter();
        rounds.any(|round| self.is_denied(round.former) && self.outcome_of(round.new).has_passed)
    }

    /// The part of `exchange` to report: its uncaught error, or else its answer.
    pub fn find_aspect<'e>(&self, exchange: &'e Exchange) -> Aspect<'e> {
        self.find_error(exchange)
            .map_or(Aspect::Answer, Aspect::Error)
    }

    /// Whether Kong itself answered 401 or 403, or sent the client to a login.
    pub fn is_denied(&self, exchange: &Exchange) -> bool {
        let is_sent_to_login = exchange.status().is_some_and(|status| {
            is_login_redirect(status, exchange.location(), &self.request.head.path)
        });
        (is_sent_to_login && exchange.upstream.is_none()) || self.outcome_of(exchange).is_denied()
    }

    /// The effects that the user has accepted, and those that the change asks of the plugin that
    /// denies the request before or after it.
    pub fn find_intent(&self, round: Round<'_>) -> IntendedEffects {
        let asked = self.route.iter().flat_map(|route| &route.asked);
        asked
            .filter(|(plugin, effect)| {
                let denied = match effect {
                    Effect::Opening => round.former,
                    _ => round.new,
                };
                denied.answered_by().is_none_or(|denier| denier == plugin)
            })
            .fold(self.upgrade.intended, |intent, (_, effect)| {
                intent.with(*effect)
            })
    }
}
