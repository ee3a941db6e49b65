//! Holds the variants that wait to be sent. The cheapest goes first.

use std::collections::BTreeMap;

use super::Variant;
use crate::stubs::Stage;

/// How little a variant promises. The n-th edit of an input costs about n, so that all inputs and
/// parents get their best edits before any gets its worst.
pub type Cost = usize;

/// The cost of a smaller form of a request that differs.
pub const SHRINKING: Cost = 0;
/// The lowest cost of all other variants.
pub const BEST: Cost = 1;
/// Dearer variants are dropped, so a plugin that reads little spends little.
pub const MAX_COST: Cost = 50;
/// Bounds the memory if a plugin reads hundreds of inputs. It exceeds the budget, because many
/// variants turn out to be invalid or duplicates.
const MAX_VARIANTS_PER_STAGE: usize = 10 * super::MAX_VARIANTS;

#[derive(Debug, Default)]
pub struct Queue {
    /// Variants of equal cost are in the order of their arrival.
    by_stage: BTreeMap<Stage, BTreeMap<(Cost, usize), Variant>>,
    arrivals: usize,
}

impl Queue {
    pub fn push(&mut self, cost: Cost, variant: Variant) {
        if cost > MAX_COST {
            return;
        }
        self.arrivals += 1;
        let variants = self.by_stage.entry(variant.stage()).or_default();
        variants.insert((cost, self.arrivals), variant);
        if variants.len() > MAX_VARIANTS_PER_STAGE {
            variants.pop_last();
        }
    }

    pub fn pop(&mut self, stage: Stage, max_cost: Cost) -> Option<Variant> {
        let cheapest = self.by_stage.get_mut(&stage)?.first_entry()?;
        let (cost, _) = *cheapest.key();
        (cost <= max_cost).then(|| cheapest.remove())
    }
}
