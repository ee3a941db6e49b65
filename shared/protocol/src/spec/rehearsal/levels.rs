//! Fits the report of a rehearsal to the cluster's feature level.
//!
//! A member of a lower level drops the fields that it does not know, so its state would differ from
//! the leader's.

use std::mem;

use super::{Difference, DifferenceKind, RehearsalGap, RehearsalReport, describe_assumptions};
use crate::level::FeatureLevel;

impl RehearsalReport {
    /// The lowest level whose members store the whole report.
    pub fn level(&self) -> FeatureLevel {
        if *self != self.clone().at_level_six() {
            FeatureLevel::SEVEN
        } else if self.changed_lines.is_some()
            || self.is_cut_short
            || self.differences.iter().any(needs_level_six)
        {
            FeatureLevel::SIX
        } else {
            FeatureLevel::FIVE
        }
    }

    /// The report in the fields that members of `level` know. Below level 6, assumptions and an early
    /// end move into its texts; commands and lines are dropped.
    pub fn at_level(mut self, level: FeatureLevel) -> Self {
        if level < FeatureLevel::SEVEN {
            self = self.at_level_six();
        }
        if level >= self.level() {
            return self;
        }
        for difference in &mut self.differences {
            difference.change += &describe_assumptions(&difference.assumptions);
            difference.assumptions.clear();
            difference.command.clear();
        }
        if self.is_cut_short {
            self.add_gap("further requests", "the time limit cut the rehearsal short");
        }
        Self {
            changed_lines: None,
            is_cut_short: false,
            ..self
        }
    }

    /// Moves into its texts what level 6 has no fields for.
    fn at_level_six(mut self) -> Self {
        for difference in &mut self.differences {
            if matches!(
                difference.kind,
                DifferenceKind::Wait | DifferenceKind::Output
            ) {
                difference.kind = DifferenceKind::Body;
            }
        }
        for range in self
            .changed_lines
            .iter_mut()
            .flat_map(|lines| &mut lines.not_run)
        {
            range.is_beyond_probes = false;
            if mem::take(&mut range.is_removed) {
                range.file.insert_str(0, "the former ");
            }
        }
        if mem::take(&mut self.none_passed) {
            self.add_gap("requests that pass", "no request passed, before or after");
        }
        self
    }

    fn add_gap(&mut self, place: &str, reason: &str) {
        self.gaps.truncate(Self::MAX_GAPS - 1);
        self.gaps.push(RehearsalGap {
            place: place.to_owned(),
            reason: reason.to_owned(),
        });
    }
}

fn needs_level_six(difference: &Difference) -> bool {
    !difference.assumptions.is_empty() || !difference.command.is_empty()
}
