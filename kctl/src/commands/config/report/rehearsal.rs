//! The rehearsals in a report.
//!
//! That of the *whole change* shows its outcome. `kctl diff --rehearse` also has those of the
//! upgrades. They show the state between the steps of an `apply`: new code with today's values.

use kctl_shared::codes::Code;
use kctl_shared::proto::v1::{ConfigComparison, DifferenceView};
use kctl_shared::rehearsal_text::{describe_rehearsed_change, describe_warnings};

use super::{DiffOutput, join_lines};
use crate::commands::config::problem::{PASS_REHEARSAL, ProblemOutput};
use crate::output::fold;

const UPGRADES_TITLE: &str = "First, the new code runs with today's configurations:";
const OUTCOME_TITLE: &str = "After the whole change:";

impl DiffOutput {
    /// Adds the rehearsal of the whole change, and the problem of a failed one.
    pub fn add_rehearsal(&mut self, mut comparison: ConfigComparison) {
        self.masked_values.mask(&mut comparison);
        self.rehearsal = comparison.rehearsal;
        let no_files = None;
        for problem in comparison.problems {
            self.problems.push(ProblemOutput::locate(problem, no_files));
        }
    }

    /// Whether the request is valid, but its rehearsal has failed.
    pub fn is_refused(&self) -> bool {
        matches!(&self.problems[..], [problem] if problem.code == Code::REHEARSAL_FAILED)
    }

    pub fn has_failed_rehearsal(&self) -> bool {
        let upgrades = self.rehearsals.as_ref();
        self.is_refused() || upgrades.is_some_and(|upgrades| upgrades.has_failed)
    }

    /// The errors, hangs and openings that stop nothing, for the headline.
    pub(super) fn describe_rehearsal_warnings(&self) -> Option<String> {
        let of_upgrades = self
            .rehearsals
            .as_ref()
            .and_then(|upgrades| upgrades.warning.clone());
        if self.rehearsal.is_none() {
            return of_upgrades;
        }
        let mut warnings = Vec::from_iter(describe_warnings(&self.rehearsal));
        warnings
            .extend(of_upgrades.map(|warning| format!("with today's configurations, {warning}")));
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    pub fn render_rehearsal(&self) -> String {
        fold(&join_lines(&self.list_outcome()))
    }

    pub(super) fn list_rehearsals(&self) -> Vec<String> {
        let mut lines = match &self.rehearsals {
            Some(upgrades) => upgrades.lines.clone(),
            None => Vec::new(),
        };
        if !lines.is_empty() && self.rehearsal.is_some() {
            lines.insert(0, UPGRADES_TITLE.to_owned());
            lines.push(OUTCOME_TITLE.to_owned());
        }
        lines.extend(self.list_outcome());
        lines
    }

    fn list_outcome(&self) -> Vec<String> {
        let Some(rehearsal) = &self.rehearsal else {
            return Vec::new();
        };
        let shown: Vec<DifferenceView> = self
            .rehearsals
            .iter()
            .flat_map(|upgrades| &upgrades.results)
            .flat_map(|result| result.differences.clone())
            .collect();
        let mut lines = describe_rehearsed_change(rehearsal, &shown);
        if self.is_refused() {
            // The message of the problem would repeat the first finding.
            lines.push("✖ the lines with ✖ stop the change, so nothing was written".to_owned());
            lines.push(format!("    {}   {PASS_REHEARSAL}", Code::REHEARSAL_FAILED));
        }
        lines
    }
}
