//! Tests a plugin that keeps state, such as a rate limiter, with a series of requests.
//!
//! For a configured limit of 5, the series sends the same request 7 times. Then it sends one
//! request to each of a few other routes, to see whether they still answer as before.
//!
//! A `position` is an index into the plan's requests. A [`Base`] is a request as the planner made
//! it, before any input was edited. Its `limits` are the numbers in its plugin's configuration that
//! may be rate limits, in ascending order. A [`Variant`] is a request derived from a base.

use std::collections::{BTreeMap, BTreeSet};

use super::Variant;
use super::base::Base;
use super::observation::Observation;
use crate::plan::{PlannedRequest, RehearsalPlan, Sample};
use crate::run::PluginInput;

/// A series exceeds a limit by two, because the first excess request may get a special answer.
const BEYOND_LIMIT: usize = 2;
const MAX_OTHER_ROUTES: usize = 5;

/// Marks a request as part of a series.
#[derive(Clone, Debug)]
pub struct RequestSeries {
    /// Identifies the series. Each starts with empty counters, and the clock stands still in it.
    pub id: usize,
    /// How often this request is sent in a row.
    pub times: usize,
    /// Follows the request's name in reports, such as `sent 7 times in a row`.
    pub(crate) remark: String,
}

#[derive(Default)]
pub struct SeriesPlanner {
    /// The samples (a configuration on a route) that have a series, and whether its request reached
    /// the upstream. So a sample gets at most two: one for a passed and one for a blocked request.
    seen: BTreeSet<(Option<Sample>, bool)>,
    /// The requests to repeat, as `(lowest limit, position)`, so that low limits go first.
    waiting: BTreeSet<(usize, usize)>,
}

impl SeriesPlanner {
    /// Queues a series for the request at `position`, if the plugin has used state for it and has a
    /// limit. Skips a request that another plugin has answered.
    pub fn learn(&mut self, base: &Base, position: usize, observation: &Observation) {
        let has_reached_upstream = observation.has_passed();
        if observation.inputs.contains(&PluginInput::State)
            && !observation.is_answered_by_other
            && let Some(lowest) = base.configured.limits.first()
            && self
                .seen
                .insert((base.request.sample().cloned(), has_reached_upstream))
        {
            self.waiting.insert((*lowest, position));
        }
    }

    /// The requests of the next series; empty if none is left. The series exceeds the highest
    /// configured limit that is possible with at most `budget` requests.
    pub fn take(
        &mut self,
        plan: &RehearsalPlan,
        bases: &BTreeMap<usize, Base>,
        budget: usize,
    ) -> Vec<PlannedRequest> {
        while let Some((_, position)) = self.waiting.pop_first() {
            let request = &plan.requests[position];
            let other_routes = list_other_routes(request, bases);
            let limits = &bases[&plan.find_base(position)].configured.limits;
            let mut highest_first = limits.iter().rev().map(|limit| limit + BEYOND_LIMIT);
            if let Some(times) = highest_first.find(|times| times + other_routes.len() <= budget) {
                return build_series(plan, position, times, &other_routes);
            }
        }
        Vec::new()
    }
}

/// The position of the first base of each sample, a configuration on a route, other than that of
/// `request`.
fn list_other_routes(request: &PlannedRequest, bases: &BTreeMap<usize, Base>) -> Vec<usize> {
    let mut seen = BTreeSet::new();
    let others = bases.iter().filter(|(_, base)| {
        let sample = base.request.sample();
        sample.is_some() && sample != request.sample() && seen.insert(sample)
    });
    others
        .map(|(position, _)| *position)
        .take(MAX_OTHER_ROUTES)
        .collect()
}

/// Repeats the request at `position`, and then sends each of `other_routes` once.
fn build_series(
    plan: &RehearsalPlan,
    position: usize,
    times: usize,
    other_routes: &[usize],
) -> Vec<PlannedRequest> {
    // The plan grows with each series, so its length is a unique id.
    let id = plan.requests.len();
    let repeated = &plan.requests[position];
    let copy_for_series = |position: usize, times: usize, remark: String| {
        let request = &plan.requests[position];
        let variant = request.variant.clone().unwrap_or(Variant::of(position));
        PlannedRequest {
            variant: Some(Variant {
                series: Some(RequestSeries { id, times, remark }),
                ..variant
            }),
            // `stubs` has the answers of the fake services. `plugin try --save` sorts requests by
            // them, so equal answers keep the series together in its file.
            stubs: repeated.stubs.clone(),
            ..request.clone()
        }
    };
    let route = repeated
        .sample()
        .and_then(|sample| plan.routes.get(&sample.route_id));
    let remark = match route {
        Some(route) => format!("after {times} requests on route {}", route.label),
        None => format!("after {times} times a probe"),
    };
    let first = copy_for_series(position, times, format!("sent {times} times in a row"));
    let others = other_routes
        .iter()
        .map(|other| copy_for_series(*other, 1, remark.clone()));
    std::iter::once(first).chain(others).collect()
}
