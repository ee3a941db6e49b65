//! Holds the variants of requests that wait to be sent, in one queue for each stage of the
//! rehearsal. The cheapest goes first.

use std::collections::BTreeMap;

use super::Variant;
use crate::stubs::Stage;

/// A variant's rank: the lower, the more promising. The n-th edit of an input costs about n, so
/// every input gets its best edits before any gets its worst.
pub type Cost = usize;

/// The cost of a request on which the releases differed, with one edit removed.
pub const SIMPLIFIED: Cost = 0;
/// The lowest cost of all other variants.
pub const BEST: Cost = 1;
/// Dearer variants are dropped, so a plugin that reads little spends little.
pub const MAX_COST: Cost = 50;
/// Bounds the memory if a plugin reads hundreds of inputs. It exceeds the budget, because many
/// variants turn out to be invalid or duplicates.
const MAX_VARIANTS_PER_STAGE: usize = 10 * super::MAX_VARIANTS;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Eligible {
    All,
    OnlySimplified,
}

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

    pub fn pop(&mut self, stage: Stage, eligible: Eligible) -> Option<Variant> {
        let cheapest = self.by_stage.get_mut(&stage)?.first_entry()?;
        let (cost, _) = *cheapest.key();
        (eligible == Eligible::All || cost == SIMPLIFIED).then(|| cheapest.remove())
    }
}
