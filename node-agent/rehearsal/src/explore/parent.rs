//! Queues the variants of a request that has shown something new. Each is a copy of that request,
//! the parent, with further edits. An input is anything that the plugin reads, such as a header.
//!
//! A variant with a lower cost is sent sooner. Costs here run from [`BEST`] to [`MAX_COST`], above
//! which a variant is dropped. A caller passes `extra_cost` to delay less promising variants.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use super::base::Base;
use super::choices::Choices;
use super::constants::RankedConstants;
use super::edit::RequestEdit;
use super::inputs::{self, find_name, is_named_by_client};
use super::queue::{BEST, Cost, MAX_COST, Queue};
use super::text::{Text, TextContent};
use super::{Variant, formats};
use crate::plan::RehearsalPlan;
use crate::run::PluginInput;
use crate::stubs::Stage;

/// Most inputs that one variant fills. More would make the report's curl command too long.
const MAX_AT_ONCE: usize = 8;
/// The costs of the three best configured values. They rise fast, because up to 50 configurations
/// share the budget.
const CONFIGURED_VALUE_COSTS: [Cost; 3] = [4, 16, 32];
/// With this step, about eight edits of each input stay within [`MAX_COST`].
const UNOBSERVED_COST_STEP: Cost = 7;
/// Random combinations come after the best single edits.
const COMBINATION_COSTS: std::ops::Range<Cost> = 10..30;
/// Combinations first draw from the two best values. The next best joins after this many draws.
const COMBINATIONS_PER_ADDED_VALUE: usize = 8;
const SEED: u64 = 0x6b63_746c;

pub struct Parent<'a> {
    variant: &'a Variant,
    /// The planned request that `variant` is an edited copy of.
    base: &'a Base,
    /// The values to try, from the plugin's code and configuration.
    choices: Choices,
    /// The inputs that the plugin has read.
    pub inputs: Vec<PluginInput>,
    /// Names that it may look for, if it has read all headers, the whole query or the raw body.
    pub guessed_inputs: Vec<PluginInput>,
}

impl<'a> Parent<'a> {
    pub fn new(
        plan: &RehearsalPlan,
        variant: &'a Variant,
        base: &'a Base,
        read: &[PluginInput],
        constants: RankedConstants,
    ) -> Self {
        // Each further value costs at least 1 more, so later ones would never be sent.
        let configured = Vec::from_iter(base.configured.values.iter().take(MAX_COST).cloned());
        let mut settable = inputs::list_settable(read, base);
        // The rehearsal fakes the answers of services that the plugin calls. Do not edit the fields
        // of a denial: that could make it an approval, which the plugin may cache.
        let does_service_approve = variant.stage() == Stage::Approval;
        if !does_service_approve {
            settable.retain(|input| !matches!(input, PluginInput::ServiceField(_)));
        }
        Self {
            variant,
            base,
            inputs: settable,
            guessed_inputs: inputs::guess(read, base, &constants.values),
            choices: Choices {
                sizes: [&base.configured.sizes[..], &constants.sizes].concat(),
                constants,
                configured,
                body_buffer_bytes: plan.body_buffer_bytes,
            },
        }
    }

    /// Queues each edit of one input.
    pub fn vary(&self, input: &PluginInput, extra_cost: Cost, queue: &mut Queue) {
        self.vary_in_steps(input, extra_cost, 1, queue);
    }

    /// Queues values that match the patterns in the plugin's code, and logins for Basic auth.
    pub fn fit_formats(&self, input: &PluginInput, extra_cost: Cost, queue: &mut Queue) {
        let parent_value = self.variant.edits.get(input).and_then(RequestEdit::text);
        // Keep what precedes the parent's value, such as `Bearer `.
        let prefix = parent_value.map_or("", |text| text.prefix.as_str());
        for edits in [
            formats::list_edits(&self.choices, input, prefix),
            formats::list_logins(&self.choices, input),
        ] {
            for (cost, edit) in (BEST + extra_cost..=MAX_COST).zip(edits) {
                queue.push(cost, self.add_edit(self.variant, input, edit));
            }
        }
    }

    /// Queues a few edits of each input, for a plugin whose reads are not recorded, as in Go.
    pub fn vary_unobserved(&self, queue: &mut Queue) {
        for input in &self.inputs {
            self.vary_in_steps(input, 0, UNOBSERVED_COST_STEP, queue);
        }
    }

    /// Queues the edits of `input`, the most promising first. Each costs `step` more than the last.
    fn vary_in_steps(&self, input: &PluginInput, extra_cost: Cost, step: Cost, queue: &mut Queue) {
        if extra_cost >= MAX_COST {
            return;
        }
        let costs = (BEST + extra_cost..=MAX_COST).step_by(step);
        for (cost, edit) in costs.zip(self.choices.list_edits(input)) {
            queue.push(cost, self.add_edit(self.variant, input, edit));
        }
    }

    /// Queues an invented value, and the configuration's own values, in all unset inputs at once.
    pub fn fill_all(&self, extra_cost: Cost, queue: &mut Queue) {
        queue.push(BEST + extra_cost, self.fill(|| TextContent::Word.into()));
        for (cost, text) in CONFIGURED_VALUE_COSTS
            .into_iter()
            .zip(&self.choices.configured)
        {
            queue.push(cost + extra_cost, self.fill(|| text.clone()));
        }
    }

    /// Queues random combinations of the best values, for a condition on several inputs.
    pub fn combine(&self, queue: &mut Queue) {
        let words = self.choices.list_words();
        if words.is_empty() || self.list_unset().len() < 2 {
            return;
        }
        // Unlike `StdRng`, it draws the same numbers in every build.
        let mut random = Xoshiro256PlusPlus::seed_from_u64(SEED);
        for (turn, cost) in COMBINATION_COSTS.enumerate() {
            let best_count = words.len().min(2 + turn / COMBINATIONS_PER_ADDED_VALUE);
            let draw = || words[random.random_range::<usize, _>(0..best_count)].clone();
            queue.push(cost, self.fill(draw));
        }
    }

    /// The named inputs, such as headers, that the plugin reads and the parent request lacks.
    fn list_unset(&self) -> Vec<&PluginInput> {
        let named = self.inputs.iter().filter(|input| is_named_by_client(input));
        named
            .filter(|input| {
                !self.variant.edits.contains_key(*input) && !self.base.has_value_for(input)
            })
            // An invented type would hide the body's fields.
            .filter(|input| find_name(input) != Some("content-type"))
            .take(MAX_AT_ONCE)
            .collect()
    }

    /// The parent with a value from `choose` in each unset input.
    fn fill(&self, mut choose: impl FnMut() -> Text) -> Variant {
        let mut variant = self.variant.clone();
        for input in self.list_unset() {
            // An authorization header gets a scheme, such as `Bearer`, before the value.
            let edit = self.choices.with_scheme(input, &choose());
            variant = self.add_edit(&variant, input, edit);
        }
        variant
    }

    fn add_edit(&self, variant: &Variant, input: &PluginInput, edit: RequestEdit) -> Variant {
        let mut child = variant.with(input, edit);
        // An edit of the body needs a request that has one. So switch to a planned request for the
        // same route with a body, such as a POST, if there is one.
        if matches!(input, PluginInput::Body | PluginInput::BodyField(_)) {
            child.base = self.base.with_body;
        }
        child
    }
}
