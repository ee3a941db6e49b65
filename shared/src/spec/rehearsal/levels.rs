//! Fits the report of a rehearsal to the cluster's feature level.
//!
//! A member of level 5 drops the fields that it does not know, so its state would differ from the
//! leader's.

use super::{Difference, Gap, RehearsalReport, describe_assumptions};
use crate::level::Level;

impl RehearsalReport {
    /// The lowest level whose members store the whole report.
    pub fn level(&self) -> Level {
        if self.changed_lines.is_some()
            || self.is_cut_short
            || self.differences.iter().any(needs_level_six)
        {
            Level::SIX
        } else {
            Level::FIVE
        }
    }

    /// The report in the fields that members of `level` know. Assumptions and an early end move
    /// into its texts; commands and lines are dropped.
    pub fn at_level(mut self, level: Level) -> Self {
        if level >= self.level() {
            return self;
        }
        for difference in &mut self.differences {
            difference.change += &describe_assumptions(&difference.assumptions);
            difference.assumptions.clear();
            difference.command.clear();
        }
        if self.is_cut_short {
            self.gaps.truncate(Self::MAX_GAPS - 1);
            self.gaps.push(Gap {
                place: "further requests".to_owned(),
                reason: "the time limit cut the rehearsal short".to_owned(),
            });
        }
        Self {
            changed_lines: None,
            is_cut_short: false,
            ..self
        }
    }
}

fn needs_level_six(difference: &Difference) -> bool {
    !difference.assumptions.is_empty() || !difference.command.is_empty()
}
