//! Tests a plugin that keeps state. A *series* sends one request more often than the limits in its
//! configuration allow, and then asks the plugin's other routes whether they still answer as before.

use std::collections::{BTreeMap, BTreeSet};

use super::Variant;
use super::base::Base;
use super::observation::Observation;
use crate::plan::{PlannedRequest, RehearsalPlan, Sample};
use crate::run::PluginInput;

/// The first request beyond a limit may get another answer than the next.
const BEYOND_LIMIT: usize = 2;
const MAX_NEIGHBOURS: usize = 5;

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
    /// Each sample gets a series with a request that passes, and one with a request that does not.
    seen: BTreeSet<(Option<Sample>, bool)>,
    /// The positions of the requests to repeat, by their lowest limit.
    waiting: BTreeSet<(usize, usize)>,
}

impl SeriesPlanner {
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

    /// The next series that exceeds a limit with at most `budget` requests; otherwise nothing.
    pub fn take(
        &mut self,
        plan: &RehearsalPlan,
        bases: &BTreeMap<usize, Base>,
        budget: usize,
    ) -> Vec<PlannedRequest> {
        while let Some((_, position)) = self.waiting.pop_first() {
            let request = &plan.requests[position];
            let neighbours = list_neighbours(request, bases);
            let limits = &bases[&plan.find_base(position)].configured.limits;
            let mut counts = limits.iter().map(|limit| limit + BEYOND_LIMIT);
            if let Some(times) = counts.rfind(|times| times + neighbours.len() <= budget) {
                return build(plan, position, times, &neighbours);
            }
        }
        Vec::new()
    }
}

/// The first base of each other sample.
fn list_neighbours(request: &PlannedRequest, bases: &BTreeMap<usize, Base>) -> Vec<usize> {
    let mut samples = BTreeSet::from([request.sample(), None]);
    let others = bases
        .iter()
        .filter(|(_, base)| samples.insert(base.request.sample()));
    others
        .map(|(position, _)| *position)
        .take(MAX_NEIGHBOURS)
        .collect()
}

fn build(
    plan: &RehearsalPlan,
    position: usize,
    times: usize,
    neighbours: &[usize],
) -> Vec<PlannedRequest> {
    let id = plan.requests.len();
    let repeated = &plan.requests[position];
    let join = |position: usize, times: usize, remark: String| {
        let request = &plan.requests[position];
        let variant = request.variant.clone().unwrap_or(Variant::of(position));
        PlannedRequest {
            variant: Some(Variant {
                series: Some(RequestSeries { id, times, remark }),
                ..variant
            }),
            // With other answers of the service, a replay would send it at another time.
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
    let first = join(position, times, format!("sent {times} times in a row"));
    let others = neighbours
        .iter()
        .map(|other| join(*other, 1, earlier.clone()));
    std::iter::once(first).chain(others).collect()
}
