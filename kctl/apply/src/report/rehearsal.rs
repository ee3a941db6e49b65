//! The rehearsals in a report.
//!
//! One shows the outcome of all steps together. `kctl diff --rehearse` also has those of the
//! upgrades. They show the state between the steps of an `apply`: new code with today's values.

use kctl_protocol::codes::Code;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::ConfigComparison;
use kctl_protocol::rehearsal_text::{
    describe_rehearsed_change, describe_warnings, list_upgrade_findings,
};
use kctl_protocol::report::{Mark, ReportDetail, ReportLine};

use super::DiffOutput;
use crate::problem::ProblemOutput;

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
    fn describe_rehearsal_warnings(&self) -> Option<String> {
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

    pub fn list_findings(&self, detail: ReportDetail) -> Vec<ReportLine> {
        let mut lines = Vec::new();
        let mut shown = Vec::new();
        if let Some(upgrades) = &self.rehearsals {
            for (plugin, result) in upgrades.plugins.iter().zip(&upgrades.results) {
                for mut line in list_upgrade_findings(result, detail) {
                    // Until the values are written, the new code runs with today's.
                    let is_passing = self.rehearsal.is_some() && line.mark != Mark::Gap;
                    let when = if is_passing {
                        ", with today's configurations"
                    } else {
                        ""
                    };
                    line.text = format!("{plugin}{when}: {}", line.text);
                    lines.push(line);
                }
                shown.extend_from_slice(&result.differences);
            }
            lines.extend_from_slice(&upgrades.remarks);
        }
        if let Some(rehearsal) = &self.rehearsal {
            lines.extend(describe_rehearsed_change(rehearsal, &shown, detail));
        }
        lines
    }

    /// Without it, a reader could not tell a rehearsal that found nothing from none at all.
    pub(super) fn describe_sameness(&self) -> Option<ReportLine> {
        let of_upgrades = self
            .rehearsals
            .iter()
            .flat_map(|upgrades| &upgrades.results);
        let all = Vec::from_iter(of_upgrades.chain(&self.rehearsal));
        let is_same = all.iter().all(|result| result.differences.is_empty())
            && all
                .iter()
                .any(|result| result.rehearsed > 0 && result.untested.is_empty());
        is_same
            .then(|| ReportLine::new(Mark::Remark, "rehearsed: no differences in what was tested"))
    }

    /// For the headline of a plan: the grave warnings, and the changed lines that did not run.
    pub(super) fn list_caveats(&self) -> Vec<String> {
        let results = self
            .rehearsals
            .iter()
            .flat_map(|upgrades| &upgrades.results);
        let measured = results.flat_map(|result| &result.changed_lines);
        let untested: u32 = measured
            .map(|lines| lines.total.saturating_sub(lines.ran))
            .sum();
        let mut caveats = Vec::from_iter(self.describe_rehearsal_warnings());
        if untested > 0 {
            caveats.push(format!(
                "{} untested",
                plural::count(untested, "changed line")
            ));
        }
        caveats
    }
}
