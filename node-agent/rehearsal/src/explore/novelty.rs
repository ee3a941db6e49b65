//! Decides whether a request has shown something new, and what its variants cost.
//!
//! Bases that run the same lines under the same assumptions share their discoveries. So fifty like
//! configurations are explored once.

use std::collections::{BTreeMap, BTreeSet};

use super::Variant;
use super::observation::{CodeLine, Mismatch, Observation, RequestEnding};
use super::queue::Cost;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::PluginInput;
use crate::stubs::Stage;

/// An input costs this much more for each parent under which it was varied before.
const REPETITION: Cost = 8;
/// The most that repetition adds under a parent that has run new code.
const MAX_REPETITION_IN_NEW_CODE: Cost = 2 * REPETITION;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// Lines that no request has run, or fields of a service that none has read.
    Code,
    /// Lines, inputs or an outcome that are new only for this base and those like it.
    Behaviour,
}

/// What a finding on a base would assume. The lowest give the most certain findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Doubts {
    is_bypassed: bool,
    is_of_consumer: bool,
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
    covered: BTreeSet<CodeLine>,
    /// By the position of the base.
    kinds: BTreeMap<usize, BaseKind>,
    facts: BTreeMap<BaseKind, BTreeSet<Fact>>,
    fewest_edits: BTreeMap<Mismatch, usize>,
    /// How often an input was varied: by stage, and by whether the parent reached the upstream.
    variations: BTreeMap<(PluginInput, Stage, bool), usize>,
}

impl Novelty {
    pub fn add_base(&mut self, position: usize, doubts: Doubts, observation: &Observation) {
        self.kinds
            .insert(position, (doubts, observation.lines.clone()));
    }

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
        // Replacing the parent's own edit mostly gives variants that are queued already.
        if !variant.edits.contains_key(input) {
            *count += 1;
        }
        match discovery {
            Discovery::Code => extra_cost.min(MAX_REPETITION_IN_NEW_CODE),
            Discovery::Behaviour => extra_cost,
        }
    }
}
