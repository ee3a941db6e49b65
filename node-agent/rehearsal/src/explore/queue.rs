//! Holds the variants that wait to be sent. The cheapest goes first.

use std::collections::BTreeMap;

use super::recipe::Recipe;
use crate::stubs::Stage;

/// How little a variant promises. The n-th edit of an input costs about n, so that all inputs and
/// parents get their best edits before any gets its worst.
pub type Cost = usize;

/// The cost of a smaller form of a request that differs.
pub const SHRINKING: Cost = 0;
/// The lowest cost of all other variants.
pub const DECISIVE: Cost = 1;
/// Dearer variants are dropped, so a plugin that reads little spends little.
pub const MAX_COST: Cost = 50;

#[derive(Debug, Default)]
pub struct Queue {
    /// The last part of the key is the order of arrival.
    recipes: BTreeMap<(Stage, Cost, usize), Recipe>,
    arrivals: usize,
}

impl Queue {
    pub fn push(&mut self, cost: Cost, recipe: Recipe) {
        if cost <= MAX_COST {
            self.arrivals += 1;
            self.recipes
                .insert((recipe.stage(), cost, self.arrivals), recipe);
        }
    }

    pub fn pop(&mut self, stage: Stage, max_cost: Cost) -> Option<Recipe> {
        let affordable = (stage, SHRINKING, 0)..=(stage, max_cost, usize::MAX);
        let (&key, _) = self.recipes.range(affordable).next()?;
        self.recipes.remove(&key)
    }
}
