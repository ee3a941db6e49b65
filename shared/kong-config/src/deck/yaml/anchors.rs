//! Anchors and aliases, within limits: a few lines can ask for billions of values.

use std::collections::BTreeMap;

use super::MAX_DEPTH;
use crate::deck::budget::Budget;
use crate::deck::problem::{FatalError, stop};

/// What a copy of a value costs, and how deep it is nested.
pub(crate) type Size = (usize, usize);

pub(crate) struct Anchors<T> {
    values: BTreeMap<usize, (T, Size)>,
    size: fn(&T) -> Size,
}

impl<T: Clone> Anchors<T> {
    pub fn new(size: fn(&T) -> Size) -> Self {
        Self {
            values: BTreeMap::new(),
            size,
        }
    }

    /// Keeps a complete value. One without an anchor has the number 0.
    pub fn define(
        &mut self,
        anchor: usize,
        value: &T,
        budget: &mut Budget,
    ) -> Result<(), FatalError> {
        if anchor != 0 {
            let size = (self.size)(value);
            budget.copy(size.0)?;
            self.values.insert(anchor, (value.clone(), size));
        }
        Ok(())
    }

    /// The value of an alias that has `around` lists and maps around it.
    pub fn copy(&self, anchor: usize, around: usize, budget: &mut Budget) -> Result<T, FatalError> {
        let Some((value, (values, depth))) = self.values.get(&anchor) else {
            return stop("an anchor contains itself", "write the values out");
        };
        if around + depth > MAX_DEPTH {
            return stop(
                "values are nested more than 100 levels deep",
                "use fewer levels",
            );
        }
        budget.copy(*values)?;
        Ok(value.clone())
    }
}
