//! Finds the *noise*: what varies even when the former release gets the same request again. That
//! can be its *outcome*, such as a status chosen at random, or a *detail*, such as a header with an
//! id, a time or a counter. The comparison with the new release ignores the noise.
//!
//! What varies for one request is ignored for all, because the few answers to another request may
//! be equal by chance.
//!
//! A *run* is the record of one temporary Kong. It gets every request once in each *round*, and an
//! *exchange* is what it did with one request on one such occasion.

use std::collections::{BTreeMap, BTreeSet};

use super::errors::KnownErrors;
use super::outcome::{End, Outcome};
use super::upgrade::Case;
use super::{ROUNDS, list_exchanges};
use crate::details::{self, Detail, Details, Receiver, split_outputs};
use crate::outputs::{Channel, Outputs};
use crate::plan::{Plan, Request};
use crate::run::{Exchange, Input, Run};
use crate::stubs::ServiceAnswer;

const TOO_MANY_REQUESTS: u16 = 429;

/// What one run did with one request, each time that it was sent.
type Series<'a> = Vec<&'a Exchange>;

#[derive(Debug, Default)]
pub(super) struct Noise {
    /// Each set has the outcomes that one request gets by chance.
    random_outcomes: BTreeSet<BTreeSet<Outcome>>,
    /// The same for requests that a service approves. These vary with the age of a cache, which must
    /// not hide that a request passes without an approval.
    random_approved_outcomes: BTreeSet<BTreeSet<Outcome>>,
    /// All outcomes of each variant, by its position in the plan.
    variant_outcomes: BTreeSet<(usize, Outcome)>,
    /// The positions of the series on which the runs disagree.
    random_series: BTreeSet<usize>,
    pub errors: KnownErrors,
    varying_details: BTreeSet<Detail>,
    intermittent_details: BTreeSet<Detail>,
}

impl Noise {
    pub fn find(plan: &Plan, former_runs: &[Run]) -> Self {
        let mut noise = Self {
            errors: KnownErrors::collect(plan, former_runs),
            ..Self::default()
        };
        if let [first, second, ..] = former_runs {
            noise.learn_outputs(&first.background_outputs, &second.background_outputs);
        }
        for (position, request) in plan.requests.iter().enumerate() {
            let plugin = request.plugin.as_str();
            let as_sent: Vec<Series> = former_runs
                .iter()
                .map(|run| run.exchanges_of(position).iter().collect())
                .collect();
            noise.learn(&as_sent, plan, position);
            if as_sent
                .iter()
                .flatten()
                .all(|exchange| exchange.bypass.is_none())
            {
                continue;
            }

            // If another plugin such as `key-auth` has answered, the request was also sent with
            // that plugin turned off. These answers differ on purpose, so examine them separately.
            let bypassed: Vec<Series> = as_sent
                .iter()
                .map(|series| take_bypasses(series, plugin))
                .collect();
            noise.learn(&bypassed, plan, position);
        }
        noise
    }

    /// Finds the outputs that differ between two Kongs of one side, such as the id of the worker. A
    /// change of configurations has two only for its new side.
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
        self.learn_differences(&split_outputs(one), &split_outputs(other));
    }

    /// Whether the former release alone gives one request both of these outcomes.
    pub fn explains(&self, case: &Case<'_>, former: Outcome, new: Outcome) -> bool {
        let pair = BTreeSet::from([former.generalize(), new.generalize()]);
        if case.request.series().is_some() {
            // Its counters begin empty and its clock stands still, so no window explains a 429.
            let is_of_limit = pair
                .iter()
                .any(|outcome| outcome.end == End::Status(TOO_MANY_REQUESTS));
            let is_random = self
                .random_outcomes
                .iter()
                .any(|outcomes| pair.is_subset(outcomes));
            return self.random_series.contains(&case.position) || (is_random && !is_of_limit);
        }
        let mut random = Vec::from_iter(&self.random_outcomes);
        if is_approved(case.request) {
            random.extend(&self.random_approved_outcomes);
        }
        random.into_iter().any(|outcomes| pair.is_subset(outcomes))
            || self
                .variant_outcomes
                .contains(&(case.position, new.generalize()))
            || may_be_window_of_limit(case, &pair)
    }

    pub fn has_varying_value(&self, detail: &Detail) -> bool {
        self.varying_details.contains(detail)
    }

    pub fn comes_and_goes(&self, detail: &Detail) -> bool {
        self.intermittent_details.contains(detail)
    }

    fn learn(&mut self, series_by_run: &[Series], plan: &Plan, position: usize) {
        let exchanges = series_by_run.concat();
        if exchanges.len() > 1 {
            self.learn_outcomes(series_by_run, plan, position);
            self.learn_details(&exchanges, plan, &plan.requests[position]);
            self.learn_channels(series_by_run, &plan.requests[position]);
        }
    }

    fn learn_outcomes(&mut self, series_by_run: &[Series], plan: &Plan, position: usize) {
        let request = &plan.requests[position];
        let runs: Vec<Vec<Outcome>> = series_by_run
            .iter()
            .map(|series| list_outcomes(series, plan, request))
            .collect();
        if request.variant.is_some() {
            self.variant_outcomes
                .extend(runs.iter().flatten().map(|outcome| (position, *outcome)));
        }
        if request.series().is_some() && runs.windows(2).any(|pair| pair[0] != pair[1]) {
            self.random_series.insert(position);
        } else if request.series().is_none() && is_random(&runs, series_by_run) {
            let random = if is_approved(request) {
                &mut self.random_approved_outcomes
            } else {
                &mut self.random_outcomes
            };
            random.insert(runs.into_iter().flatten().collect());
        }
    }

    /// Finds the channels that a plugin uses only by chance, as when it samples requests.
    fn learn_channels(&mut self, series_by_run: &[Series], request: &Request) {
        if request.series().is_some() {
            return;
        }
        for channel in Channel::ALL {
            let is_used = |exchange: &&Exchange| exchange.outputs.uses(channel);
            let runs = series_by_run.iter();
            let runs =
                Vec::from_iter(runs.map(|series| Vec::from_iter(series.iter().map(is_used))));
            if is_random(&runs, series_by_run) {
                self.intermittent_details.insert(Detail::count_of(channel));
            }
        }
    }

    /// Compares each exchange with the first that has the same outcome and channels. The others
    /// differ anyway.
    fn learn_details(&mut self, exchanges: &[&Exchange], plan: &Plan, request: &Request) {
        let mut first_by_outcome = BTreeMap::<(Outcome, Option<Channel>), Details>::new();
        for exchange in exchanges {
            let outcome = Outcome::of(exchange, plan, request);
            for (channel, details) in split_by_channel(exchange) {
                if let Some(first) = first_by_outcome.get(&(outcome, channel)) {
                    self.learn_differences(first, &details);
                } else {
                    first_by_outcome.insert((outcome, channel), details);
                }
            }
        }
    }

    fn learn_differences(&mut self, one: &Details, other: &Details) {
        for detail in one.keys().chain(other.keys()) {
            if one.contains_key(detail) != other.contains_key(detail) {
                self.intermittent_details.insert(detail.clone());
            } else if one.get(detail) != other.get(detail) {
                self.varying_details.insert(detail.clone());
            }
        }
    }
}

/// `None` has the details of the client and the upstream.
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

/// Replaces each exchange that another plugin has answered with its *bypass*: the same request with
/// that plugin turned off. Drops such an exchange if the run ended before its bypass, and keeps all
/// others unchanged.
fn take_bypasses<'a>(series: &[&'a Exchange], tested_plugin: &str) -> Series<'a> {
    series
        .iter()
        .filter(|exchange| !exchange.lacks_bypass(tested_plugin))
        .map(|exchange| exchange.bypassed())
        .collect()
}

fn is_approved(request: &Request) -> bool {
    matches!(request.stubs.service, ServiceAnswer::Agrees(_))
}

fn list_outcomes(series: &[&Exchange], plan: &Plan, request: &Request) -> Vec<Outcome> {
    series
        .iter()
        .map(|exchange| Outcome::of(exchange, plan, request).generalize())
        .collect()
}

/// If both releases limit the rate, the clock decides which of the many variants they reject.
fn may_be_window_of_limit(case: &Case<'_>, outcomes: &BTreeSet<Outcome>) -> bool {
    case.request.variant.is_some()
        && outcomes
            .iter()
            .any(|outcome| outcome.end == End::Status(TOO_MANY_REQUESTS))
        && case.upgrade.all_former_runs.iter().any(limits_rate)
        && limits_rate(case.upgrade.new)
        && may_count_requests(case.upgrade.new, case.upgrade.plugin)
}

/// Without state, a plugin takes its 429 from elsewhere, such as the answer of its service.
fn may_count_requests(run: &Run, plugin: &str) -> bool {
    let is_observed = run.sources.contains_key(plugin);
    !is_observed
        || list_exchanges(run).any(|exchange| {
            let is_limited_by_other = exchange.status() == Some(TOO_MANY_REQUESTS)
                && exchange.answered_by().is_some_and(|other| other != plugin);
            is_limited_by_other || exchange.inputs.contains(&Input::State)
        })
}

fn limits_rate(run: &Run) -> bool {
    list_exchanges(run)
        .any(|exchange| exchange.upstream.is_none() && exchange.status() == Some(TOO_MANY_REQUESTS))
}

/// `runs` has a result for each exchange in `series_by_run`.
fn is_random<T: Ord>(runs: &[Vec<T>], series_by_run: &[Series]) -> bool {
    let runs_disagree = (0..ROUNDS).any(|round| {
        let results = BTreeSet::from_iter(runs.iter().filter_map(|run| run.get(round)));
        results.len() > 1
    });
    // Counters begin anew after the rounds.
    let mut exchanges = series_by_run.iter().flatten();
    let has_state = exchanges.any(|exchange| exchange.inputs.contains(&Input::State));
    let start = if has_state { ROUNDS } else { 0 };
    let mut later_results = runs.iter().map(|run| run.get(start..).unwrap_or_default());
    runs_disagree || later_results.any(switches_often)
}

/// 200, 500, 200 is chance. A single switch, as in 200, 429, 429, is not: a limit was used up, or a
/// cache was filled.
pub(crate) fn switches_often<T: PartialEq>(results: impl IntoIterator<Item = T>) -> bool {
    let results = Vec::from_iter(results);
    results.windows(2).filter(|pair| pair[0] != pair[1]).count() > 1
}
