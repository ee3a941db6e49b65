//! Stores the values of YAML anchors (`&name`), and expands aliases (`*name`) to copies of them.
//!
//! Each copy is charged to the [`Budget`], because a few lines can ask for billions of values.

use std::collections::BTreeMap;

use super::MAX_DEPTH;
use crate::deck::budget::{Budget, Size};
use crate::deck::problem::{FatalError, fail};

/// The anchor id that the parser reports for a value without an anchor.
pub(crate) const NO_ANCHOR: usize = 0;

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

    /// Stores a complete value, if it has an anchor.
    pub fn define(
        &mut self,
        anchor: usize,
        value: &T,
        budget: &mut Budget,
    ) -> Result<(), FatalError> {
        if anchor != NO_ANCHOR {
            let size = (self.size)(value);
            budget.charge_copies(size.values)?;
            self.values.insert(anchor, (value.clone(), size));
        }
        Ok(())
    }

    /// Copies the value for an alias that is nested in `nesting` lists and maps.
    pub fn expand(
        &self,
        anchor: usize,
        nesting: usize,
        budget: &mut Budget,
    ) -> Result<T, FatalError> {
        // The parser rejects unknown anchors, so a missing value is one that has not ended yet.
        let Some((value, size)) = self.values.get(&anchor) else {
            return fail("an anchor contains itself", "write the values out");
        };
        if nesting + size.depth > MAX_DEPTH {
            return fail(
                "values are nested more than 100 levels deep",
                "use fewer levels",
            );
        }
        budget.charge_copies(size.values)?;
        Ok(value.clone())
    }
}
