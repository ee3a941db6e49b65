//! Decides whether a request has made a plugin do something new, as a coverage-guided fuzzer does.
//!
//! A variant is a planned request, its base, with some inputs edited, such as a header. Only a
//! variant that shows something new is varied further. The queue sends variants with a low [`Cost`]
//! first, and the cost rises for inputs that were varied often.
//!
//! Bases are of one kind if they have the same [`Doubts`] and run the same lines of Lua. They share
//! their discoveries, so fifty similar configurations are explored once.

use std::collections::{BTreeMap, BTreeSet};

use super::Variant;
use super::observation::{CodeLine, Mismatch, Observation, RequestEnding};
use super::queue::Cost;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::PluginInput;
use crate::stubs::Stage;

/// The edits of an input cost this much more for each earlier request in which it was varied.
const COST_PER_REPETITION: Cost = 8;
/// The limit of that extra cost for the variants of a request that has run new code, so that the
/// queue still sends them early.
const MAX_COST_IN_NEW_CODE: Cost = 2 * COST_PER_REPETITION;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// Lines that no request has run. The search also uses this if the plugin reads a new field in
    /// the answer of a service that it calls.
    Code,
    /// Lines, inputs or an outcome that are new only for this kind of base.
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
    /// The user has written it.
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
    /// How the request ended with the former and the new release. The [`Stage`] says whether the
    /// stubs of the plugin's services, such as an identity provider, refused or approved it.
    Ended(Stage, [RequestEnding; 2]),
}

/// The doubts about a base, and the lines that it has run.
type BaseKind = (Doubts, BTreeSet<CodeLine>);

#[derive(Debug, Default)]
pub struct Novelty {
    /// The lines that any request has run.
    covered: BTreeSet<CodeLine>,
    /// The kind of each base, by its index in the plan's requests.
    kinds: BTreeMap<usize, BaseKind>,
    /// What the variants of each kind of base have shown so far.
    facts: BTreeMap<BaseKind, BTreeSet<Fact>>,
    /// For each way in which the releases differ, the size of the smallest variant that shows it.
    fewest_edits: BTreeMap<Mismatch, usize>,
    /// How often an input was varied: by how the plugin's stubbed services answered, and by whether
    /// the request reached the upstream.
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

    /// Notes that the releases differ on `variant`. Returns whether it has fewer edits than all
    /// earlier variants with this mismatch.
    pub fn record_mismatch(&mut self, variant: &Variant, mismatch: &Mismatch) -> bool {
        let fewest = self
            .fewest_edits
            .entry(mismatch.clone())
            .or_insert(usize::MAX);
        let is_smallest = variant.edits.len() < *fewest;
        *fewest = variant.edits.len().min(*fewest);
        is_smallest
    }

    /// Notes that the search goes on from `variant`, which has made `discovery`, by editing
    /// `input`. Returns the extra cost of those edits.
    pub fn count_variation(
        &mut self,
        input: &PluginInput,
        variant: &Variant,
        observation: &Observation,
        discovery: Discovery,
    ) -> Cost {
        let key = (input.clone(), variant.stage(), observation.has_passed());
        let count = self.variations.entry(key).or_default();
        let extra_cost = *count * COST_PER_REPETITION;
        // Do not count an input that `variant` has edited itself. Editing it again mostly gives
        // variants that are queued already.
        if !variant.edits.contains_key(input) {
            *count += 1;
        }
        match discovery {
            Discovery::Code => extra_cost.min(MAX_COST_IN_NEW_CODE),
            Discovery::Behaviour => extra_cost,
        }
    }
}
