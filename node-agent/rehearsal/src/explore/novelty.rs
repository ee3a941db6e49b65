//! Decides whether a request has shown something new, and how far back its variants go in the
//! queue.
//!
//! Each variant derives from a base, a request of the planner. Bases with the same [`Doubts`] that
//! run the same lines share their discoveries, so fifty similar configurations are explored once.

use std::collections::{BTreeMap, BTreeSet};

use super::Variant;
use super::observation::{CodeLine, Mismatch, Observation, RequestEnding};
use super::queue::Cost;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::PluginInput;
use crate::stubs::Stage;

/// The edits of an input cost this much more for each earlier request in which it was varied.
const REPETITION: Cost = 8;
/// The limit of that extra cost, for the variants of a request that has run new code.
const MAX_REPETITION_IN_NEW_CODE: Cost = 2 * REPETITION;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// Lines that no request has run, or fields of a service that none has read.
    Code,
    /// Lines, inputs or an outcome that are new only for this base and those like it.
    Behaviour,
}

/// The ways in which a base may differ from real traffic. Bases sort by these fields, so that those
/// with the most certain findings come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Doubts {
    /// Another plugin answered it, and was turned off to reach the tested one.
    is_bypassed: bool,
    is_of_consumer: bool,
    /// The rehearsal leaves out plugins of its route.
    lacks_plugins: bool,
    has_credentials: bool,
    is_probe: bool,
}

impl Doubts {
    pub fn of(plan: &RehearsalPlan, request: &PlannedRequest, observation: &Observation) -> Self {
        let route = observation
            .route_id
            .as_ref()
            .and_then(|id| plan.routes.get(id));
        Self {
            is_bypassed: observation.is_answered_by_other,
            is_of_consumer: request.consumer_id().is_some(),
            lacks_plugins: route.is_some_and(|route| !route.left_out.is_empty()),
            has_credentials: !request.credentials.is_empty(),
            is_probe: request.is_probe(),
        }
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    Ran(CodeLine),
    Read(PluginInput),
    Ended(Stage, [RequestEnding; 2]),
}

/// What a base shares with those like it.
type BaseKind = (Doubts, BTreeSet<CodeLine>);

#[derive(Debug, Default)]
pub struct Novelty {
    /// The lines that any request has run.
    covered: BTreeSet<CodeLine>,
    /// By the position of the base.
    kinds: BTreeMap<usize, BaseKind>,
    facts: BTreeMap<BaseKind, BTreeSet<Fact>>,
    /// For each way in which the releases differ, the size of the smallest variant that shows it.
    fewest_edits: BTreeMap<Mismatch, usize>,
    /// How often an input was varied: by stage, and by whether the request reached the upstream.
    variations: BTreeMap<(PluginInput, Stage, bool), usize>,
}

impl Novelty {
    pub fn add_base(&mut self, position: usize, doubts: Doubts, observation: &Observation) {
        self.kinds
            .insert(position, (doubts, observation.lines.clone()));
    }

    /// Notes what `variant` has shown; `None` if all of it was known.
    pub fn record(&mut self, variant: &Variant, observation: &Observation) -> Option<Discovery> {
        let kind = self.kinds.get(&variant.base)?;
        let facts = self.facts.entry(kind.clone()).or_default();
        let known_facts = facts.len();
        facts.extend(observation.lines.iter().copied().map(Fact::Ran));
        facts.extend(observation.inputs.iter().cloned().map(Fact::Read));
        facts.insert(Fact::Ended(variant.stage(), observation.endings));

        if observation.lines.is_subset(&self.covered) {
            return (facts.len() > known_facts).then_some(Discovery::Behaviour);
        }
        self.covered.extend(&observation.lines);
        Some(Discovery::Code)
    }

    /// Returns whether no request with as few edits has differed in this way.
    pub fn record_mismatch(&mut self, variant: &Variant, mismatch: &Mismatch) -> bool {
        let fewest = self
            .fewest_edits
            .entry(mismatch.clone())
            .or_insert(usize::MAX);
        let is_smallest = variant.edits.len() < *fewest;
        *fewest = variant.edits.len().min(*fewest);
        is_smallest
    }

    /// Counts a variation of `input`, and returns its extra cost.
    pub fn count_variation(
        &mut self,
        input: &PluginInput,
        variant: &Variant,
        observation: &Observation,
        discovery: Discovery,
    ) -> Cost {
        let key = (input.clone(), variant.stage(), observation.has_passed());
        let count = self.variations.entry(key).or_default();
        let extra_cost = *count * REPETITION;
        // Replacing the request's own edit mostly gives variants that are queued already.
        if !variant.edits.contains_key(input) {
            *count += 1;
        }
        match discovery {
            Discovery::Code => extra_cost.min(MAX_REPETITION_IN_NEW_CODE),
            Discovery::Behaviour => extra_cost,
        }
    }
}
