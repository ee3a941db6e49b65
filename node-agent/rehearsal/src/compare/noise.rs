//! Finds the *noise*: what varies even when the former release gets the same request again, such as
//! a status chosen at random, or a header with an id, a time or a counter. The comparison with the
//! new release ignores it.
//!
//! What varies for one request is ignored for all, because the few answers to another request may
//! be equal by chance.
//!
//! A [`Run`] records one temporary Kong, which gets each request several times. A variant is an
//! edited copy of a planned request. A series repeats a request to exceed a rate limit.
//! [`Outputs`] are a plugin's side effects, and a [`Channel`] is one kind of them, such as log
//! lines or calls to a service.

use std::collections::{BTreeMap, BTreeSet};

use super::ROUNDS;
use super::errors::KnownErrors;
use super::outcome::{End, Outcome};
use super::upgrade::Case;
use crate::details::{
    self, Details, MessageDetail, Receiver, Variations, split_outputs, switches_often,
};
use crate::outputs::{Channel, Outputs};
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::{Exchange, PluginInput, Run};
use crate::stubs::ServiceAnswer;

const TOO_MANY_REQUESTS: u16 = 429;

/// What one run did with one request, each time that it was sent.
type Exchanges<'a> = Vec<&'a Exchange>;

#[derive(Debug, Default)]
pub(super) struct Noise {
    /// Each set has the outcomes that one request gets by chance.
    random_outcomes: BTreeSet<BTreeSet<Outcome>>,
    /// The same for requests that the plugin's service, such as an identity provider, approves.
    /// They vary with the age of a cache. In `random_outcomes`, a set such as {200, 401} would also
    /// hide that the new release lets a request pass without an approval.
    random_approved_outcomes: BTreeSet<BTreeSet<Outcome>>,
    /// All outcomes of each variant, by its position in the plan.
    variant_outcomes: BTreeSet<(usize, Outcome)>,
    /// The positions of the series on which the runs disagree.
    random_series: BTreeSet<usize>,
    /// The errors that the former release has too.
    pub errors: KnownErrors,
    /// The parts of messages and outputs that vary, such as one header.
    pub details: Variations<MessageDetail>,
}

impl Noise {
    pub fn find(plan: &RehearsalPlan, former_runs: &[Run]) -> Self {
        let mut noise = Self {
            errors: KnownErrors::collect(plan, former_runs),
            ..Self::default()
        };
        if let [first, second, ..] = former_runs {
            noise.learn_outputs(&first.background_outputs, &second.background_outputs);
        }
        for (position, request) in plan.requests.iter().enumerate() {
            let plugin = request.plugin.as_str();
            let as_sent: Vec<Exchanges> = former_runs
                .iter()
                .map(|run| run.exchanges_of(position).iter().collect())
                .collect();
            noise.learn(&as_sent, plan, position);
            let mut exchanges = as_sent.iter().flatten();
            if exchanges.all(|exchange| exchange.bypass.is_none()) {
                continue;
            }

            // If another plugin such as `key-auth` has answered, the request was also sent with
            // that plugin turned off. These answers differ on purpose, so examine them separately.
            let bypassed: Vec<Exchanges> = as_sent
                .iter()
                .map(|exchanges| take_bypasses(exchanges, plugin))
                .collect();
            noise.learn(&bypassed, plan, position);
        }
        noise
    }

    /// Adds the outputs that differ between two Kongs with the same setup, such as the id of the
    /// worker. For a change of configurations, only the changed gateway runs twice.
    pub fn learn_from_processes(&mut self, runs: &[Run]) {
        let [first, second, ..] = runs else {
            return;
        };
        self.learn_outputs(&first.background_outputs, &second.background_outputs);
        for (position, exchanges) in &first.exchanges {
            for (one, other) in exchanges.iter().zip(second.exchanges_of(*position)) {
                self.learn_outputs(&one.outputs, &other.outputs);
            }
        }
    }

    fn learn_outputs(&mut self, one: &Outputs, other: &Outputs) {
        self.details
            .learn(&split_outputs(one), &split_outputs(other));
    }

    /// Whether chance or the timing of a rate limit explains the change from `former` to `new`.
    pub fn explains(&self, case: &Case<'_>, former: Outcome, new: Outcome) -> bool {
        // `generalize` treats all statuses that come from the upstream as the same.
        let pair = BTreeSet::from([former.generalize(), new.generalize()]);
        let has_pair = |outcomes: &BTreeSet<Outcome>| pair.is_subset(outcomes);
        let is_chance = self.random_outcomes.iter().any(has_pair);
        let has_429 = pair
            .iter()
            .any(|outcome| outcome.end == End::Status(TOO_MANY_REQUESTS));
        if case.request.series().is_some() {
            // A series starts with empty counters and a stopped clock. So a 429 that comes or goes
            // is noise only if the former runs disagree on this very series.
            return self.random_series.contains(&case.position) || (is_chance && !has_429);
        }
        let is_known_for_variant = self
            .variant_outcomes
            .contains(&(case.position, new.generalize()));
        is_chance
            || (is_approved(case.request) && self.random_approved_outcomes.iter().any(has_pair))
            || is_known_for_variant
            || (has_429 && may_depend_on_rate_limit_timing(case))
    }

    /// Notes what varies among the exchanges of the plan's request at `position`.
    fn learn(&mut self, by_run: &[Exchanges], plan: &RehearsalPlan, position: usize) {
        let request = &plan.requests[position];
        let exchanges = by_run.concat();
        if exchanges.len() < 2 {
            return;
        }
        self.learn_details(&exchanges, plan, request);

        let outcomes = map_results(by_run, |exchange| {
            Outcome::of(exchange, plan, request).generalize()
        });
        if request.variant.is_some() {
            for outcome in outcomes.iter().flatten() {
                self.variant_outcomes.insert((position, *outcome));
            }
        }
        if request.series().is_some() {
            if outcomes.array_windows().any(|[one, next]| one != next) {
                self.random_series.insert(position);
            }
            return;
        }

        let plugin_keeps_state = exchanges
            .iter()
            .any(|exchange| exchange.inputs.contains(&PluginInput::State));
        if is_random(&outcomes, plugin_keeps_state) {
            let random = if is_approved(request) {
                &mut self.random_approved_outcomes
            } else {
                &mut self.random_outcomes
            };
            random.insert(outcomes.into_iter().flatten().collect());
        }
        // A plugin that samples requests uses a channel only by chance.
        for channel in Channel::ALL {
            let uses = map_results(by_run, |exchange| exchange.outputs.uses(channel));
            if is_random(&uses, plugin_keeps_state) {
                self.details
                    .optional
                    .insert(MessageDetail::count_of(channel));
            }
        }
    }

    /// Notes which headers, fields and other details vary. Compares only exchanges with the same
    /// outcome, because a 200 and a 401 differ anyway, and only on the channels that both use.
    fn learn_details(
        &mut self,
        exchanges: &[&Exchange],
        plan: &RehearsalPlan,
        request: &PlannedRequest,
    ) {
        let mut first_by_outcome = BTreeMap::<(Outcome, Option<Channel>), Details>::new();
        for exchange in exchanges {
            let outcome = Outcome::of(exchange, plan, request);
            for (channel, details) in split_by_channel(exchange) {
                if let Some(first) = first_by_outcome.get(&(outcome, channel)) {
                    self.details.learn(first, &details);
                } else {
                    first_by_outcome.insert((outcome, channel), details);
                }
            }
        }
    }
}

/// Groups the details by the kind of output. The key `None` has those of the client and upstream.
fn split_by_channel(exchange: &Exchange) -> BTreeMap<Option<Channel>, Details> {
    let mut by_channel = BTreeMap::from([(None, details::split(exchange))]);
    for (detail, value) in split_outputs(&exchange.outputs).into_owned() {
        if let Receiver::Output(channel) = detail.receiver {
            by_channel
                .entry(Some(channel))
                .or_default()
                .insert(detail, value);
        }
    }
    by_channel
}

/// Replaces each exchange that another plugin has answered with its bypass: the same request with
/// that plugin turned off. Drops such an exchange if the run ended before its bypass.
fn take_bypasses<'a>(exchanges: &[&'a Exchange], tested_plugin: &str) -> Exchanges<'a> {
    exchanges
        .iter()
        .filter(|exchange| !exchange.lacks_bypass(tested_plugin))
        .map(|exchange| exchange.bypass_or_self())
        .collect()
}

fn is_approved(request: &PlannedRequest) -> bool {
    matches!(request.stubs.service, ServiceAnswer::Agrees(_))
}

fn map_results<T>(by_run: &[Exchanges], describe: impl Fn(&Exchange) -> T) -> Vec<Vec<T>> {
    let runs = by_run.iter();
    runs.map(|exchanges| exchanges.iter().copied().map(&describe).collect())
        .collect()
}

/// If both releases limit the rate, the clock decides which of the many variants they reject.
fn may_depend_on_rate_limit_timing(case: &Case<'_>) -> bool {
    case.request.variant.is_some()
        && case.upgrade.all_former_runs.iter().any(limits_rate)
        && limits_rate(case.upgrade.new)
        && may_count_requests(case.upgrade.new, case.upgrade.plugin)
}

/// Whether a counter may cause the 429s: the plugin keeps state, its code was not traced, or
/// another plugin sends them. Otherwise it only passes on a 429, such as that of its service.
fn may_count_requests(run: &Run, plugin: &str) -> bool {
    let is_traced = run.sources.contains_key(plugin);
    !is_traced
        || run.list_exchanges().any(|exchange| {
            let is_limited_by_other = exchange.status() == Some(TOO_MANY_REQUESTS)
                && exchange.answered_by().is_some_and(|other| other != plugin);
            is_limited_by_other || exchange.inputs.contains(&PluginInput::State)
        })
}

fn limits_rate(run: &Run) -> bool {
    run.list_exchanges()
        .any(|exchange| exchange.upstream.is_none() && exchange.status() == Some(TOO_MANY_REQUESTS))
}

/// Whether the runs disagree on one request, or one run switches back and forth.
///
/// A run has one result for each time (round) that it sent the request: [`ROUNDS`] regular ones,
/// and perhaps extra ones that only serve to find noise.
fn is_random<T: Ord>(runs: &[Vec<T>], plugin_keeps_state: bool) -> bool {
    let runs_disagree = (0..ROUNDS).any(|round| {
        let results = BTreeSet::from_iter(runs.iter().filter_map(|run| run.get(round)));
        results.len() > 1
    });
    // A plugin's counters start from zero again for the extra rounds. That switch back would look
    // like chance, so skip the regular rounds.
    let skipped_rounds = if plugin_keeps_state { ROUNDS } else { 0 };
    let mut results = runs
        .iter()
        .map(|run| run.get(skipped_rounds..).unwrap_or_default());
    runs_disagree || results.any(switches_often)
}
