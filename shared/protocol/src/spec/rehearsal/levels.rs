//! Fits the report of a rehearsal to the cluster's feature level.
//!
//! A member of a lower level drops the fields that it does not know, so its state would differ from
//! the leader's.

use std::mem;

use super::{DifferenceKind, RehearsalGap, RehearsalReport, describe_assumptions};
use crate::level::FeatureLevel;

impl RehearsalReport {
    /// The lowest level whose members store the whole report.
    pub fn level(&self) -> FeatureLevel {
        if *self != self.clone().lower_to_six() {
            FeatureLevel::SEVEN
        } else if *self != self.clone().lower_to_five() {
            FeatureLevel::SIX
        } else {
            FeatureLevel::FIVE
        }
    }

    /// The report in the fields that members of `level` know. Rehearsals began with level 5.
    pub fn at_level(self, level: FeatureLevel) -> Self {
        if level >= FeatureLevel::SEVEN {
            self
        } else if level == FeatureLevel::SIX {
            self.lower_to_six()
        } else {
            self.lower_to_six().lower_to_five()
        }
    }

    /// Clears what level 7 added, and keeps its meaning in texts where possible.
    fn lower_to_six(mut self) -> Self {
        for difference in &mut self.differences {
            // Level 6 lacks these kinds. The difference's text still says what has changed.
            if let DifferenceKind::Wait | DifferenceKind::Output = difference.kind {
                difference.kind = DifferenceKind::Body;
            }
        }
        if let Some(lines) = &mut self.changed_lines {
            for range in &mut lines.not_run {
                range.is_beyond_probes = false;
                // Removed lines are in the old release's file: "the former handler.lua".
                if mem::take(&mut range.is_removed) {
                    range.file.insert_str(0, "the former ");
                }
            }
        }
        if mem::take(&mut self.none_passed) {
            self.add_gap("requests that pass", "no request passed, before or after");
        }
        self
    }

    /// Clears what level 6 added. Assumptions and an early end move into texts; the rest is lost.
    fn lower_to_five(mut self) -> Self {
        for difference in &mut self.differences {
            difference.change += &describe_assumptions(&difference.assumptions);
            difference.assumptions.clear();
            difference.command.clear();
        }
        self.changed_lines = None;
        if mem::take(&mut self.is_cut_short) {
            self.add_gap("further requests", "the time limit cut the rehearsal short");
        }
        self
    }

    /// Notes that `place` was not rehearsed. In a full list, this replaces the last such note.
    fn add_gap(&mut self, place: &str, reason: &str) {
        self.gaps.truncate(Self::MAX_GAPS - 1);
        self.gaps.push(RehearsalGap {
            place: place.to_owned(),
            reason: reason.to_owned(),
        });
    }
}
