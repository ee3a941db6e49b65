//! Tests a plugin that keeps state. A *series* sends one request more often than the limits in its
//! configuration allow, and then asks the plugin's other routes whether they still answer as before.

use std::collections::{BTreeMap, BTreeSet};

use super::Variant;
use super::base::Base;
use super::observation::Observation;
use crate::plan::{PlannedRequest, RehearsalPlan, Sample};
use crate::run::PluginInput;

/// A series exceeds a limit by two, because the first excess request may get a special answer.
const BEYOND_LIMIT: usize = 2;
const MAX_OTHER_ROUTES: usize = 5;

/// What a request of a series has besides its edits.
#[derive(Clone, Debug)]
pub struct RequestSeries {
    /// The same for all its requests. Counters are empty at its start, and its clock stands still.
    pub id: usize,
    /// How often this request is sent in a row.
    pub times: usize,
    /// Continues the request's name.
    pub(crate) remark: String,
}

#[derive(Default)]
pub struct SeriesPlanner {
    /// The samples (a configuration on a route) that have a series, and whether its request reached
    /// the upstream. Each sample gets one series of either kind.
    seen: BTreeSet<(Option<Sample>, bool)>,
    /// The lowest limit and the position in the plan of each request to repeat. Low limits go
    /// first.
    waiting: BTreeSet<(usize, usize)>,
}

impl SeriesPlanner {
    /// Queues a series for the request at `position`, if the plugin has kept state for it and has a
    /// limit.
    pub fn learn(&mut self, base: &Base, position: usize, observation: &Observation) {
        if observation.inputs.contains(&PluginInput::State)
            && !observation.is_answered_by_other
            && let Some(lowest) = base.configured.limits.first()
            && self
                .seen
                .insert((base.request.sample().cloned(), observation.has_passed()))
        {
            self.waiting.insert((*lowest, position));
        }
    }

    /// The next series, which exceeds the highest limit that `budget` allows. Empty if none is
    /// left.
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
            let mut counts = limits.iter().map(|limit| limit + BEYOND_LIMIT);
            if let Some(times) = counts.rfind(|times| times + other_routes.len() <= budget) {
                return build(plan, position, times, &other_routes);
            }
        }
        Vec::new()
    }
}

/// The position of one request of the planner for each other sample.
fn list_other_routes(request: &PlannedRequest, bases: &BTreeMap<usize, Base>) -> Vec<usize> {
    let mut samples = BTreeSet::from([request.sample(), None]);
    let others = bases
        .iter()
        .filter(|(_, base)| samples.insert(base.request.sample()));
    others
        .map(|(position, _)| *position)
        .take(MAX_OTHER_ROUTES)
        .collect()
}

fn build(
    plan: &RehearsalPlan,
    position: usize,
    times: usize,
    other_routes: &[usize],
) -> Vec<PlannedRequest> {
    let id = plan.requests.len();
    let repeated = &plan.requests[position];
    let to_member = |position: usize, times: usize, remark: String| {
        let request = &plan.requests[position];
        let variant = request.variant.clone().unwrap_or(Variant::of(position));
        PlannedRequest {
            variant: Some(Variant {
                series: Some(RequestSeries { id, times, remark }),
                ..variant
            }),
            // A saved file sorts its requests by the service's answer, so equal answers keep the
            // series together.
            stubs: repeated.stubs.clone(),
            ..request.clone()
        }
    };
    let route = repeated
        .sample()
        .and_then(|sample| plan.routes.get(&sample.route_id));
    let earlier = match route {
        Some(route) => format!("after {times} requests on route {}", route.label),
        None => format!("after {times} times a probe"),
    };
    let first = to_member(position, times, format!("sent {times} times in a row"));
    let others = other_routes
        .iter()
        .map(|other| to_member(*other, 1, earlier.clone()));
    std::iter::once(first).chain(others).collect()
}
