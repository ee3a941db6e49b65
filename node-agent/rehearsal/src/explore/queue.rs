//! Holds the variants that wait to be sent. A variant is a planned request with edits, such as
//! another header. Each [`Stage`] of the rehearsal has its own queue, ordered by [`Cost`].

use std::collections::BTreeMap;

use super::Variant;
use crate::stubs::Stage;

/// A variant's rank: the lower, the more promising. The n-th edit of an input costs about n, so
/// every input gets its best edits before any gets its worst.
pub type Cost = usize;

/// The cost of a simplified variant. When the releases differ on a variant, it is sent again with
/// one edit fewer, to find the smallest example.
pub const SIMPLIFIED: Cost = 0;
/// The lowest cost of all other variants.
pub const BEST: Cost = 1;
/// Variants that cost more are dropped, so a plugin that reads few inputs gets few variants.
pub const MAX_COST: Cost = 50;
/// Bounds the memory if a plugin reads hundreds of inputs. A queue holds more variants than a
/// rehearsal sends, because many turn out to be invalid or duplicates.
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
