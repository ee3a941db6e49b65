//! Words the results of the rehearsals in a plan. There are two kinds:
//!
//! - `rehearsal` tests the whole change: new code with new configurations.
//! - `rehearsals`, from `kctl diff --rehearse`, test each upgrade alone. They show the state
//!   between the steps of an `apply`: new code with today's configurations.

use kctl_protocol::codes::Code;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{ConfigComparison, RehearsalView};
use kctl_protocol::rehearsal_text::{
    describe_rehearsed_change, describe_warnings, list_upgrade_findings,
};
use kctl_protocol::report::{Mark, ReportDetail, ReportLine};

use super::DiffOutput;
use crate::problem::ProblemOutput;

impl DiffOutput {
    /// Adds the rehearsal of the whole change, and the problem of a failed one.
    pub fn add_rehearsal(&mut self, mut comparison: ConfigComparison) {
        let no_other_group = "";
        self.masked_values.spare_names(no_other_group, &comparison);
        self.masked_values.mask(&mut comparison);
        self.rehearsal = comparison.rehearsal;
        let no_files = None;
        for problem in comparison.problems {
            self.problems.push(ProblemOutput::locate(problem, no_files));
        }
    }

    /// Whether the request is valid, but its rehearsal has failed.
    pub fn is_stopped_by_rehearsal(&self) -> bool {
        matches!(&self.problems[..], [problem] if problem.code == Code::REHEARSAL_FAILED)
    }

    pub fn has_failed_rehearsal(&self) -> bool {
        let upgrades = self.rehearsals.as_ref();
        self.is_stopped_by_rehearsal() || upgrades.is_some_and(|upgrades| upgrades.has_failed)
    }

    /// The findings that may harm clients but do not stop the change, for the headline.
    fn describe_rehearsal_warnings(&self) -> Option<String> {
        let upgrades = self.rehearsals.as_ref();
        let of_upgrades = upgrades.and_then(|upgrades| upgrades.warning.clone());
        if self.rehearsal.is_none() {
            return of_upgrades;
        }
        let mut warnings = Vec::from_iter(describe_warnings(&self.rehearsal));
        warnings
            .extend(of_upgrades.map(|warning| format!("with today's configurations, {warning}")));
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    /// The findings of the upgrades, and then those of the whole change that they have not shown.
    pub fn list_findings(&self, detail: ReportDetail) -> Vec<ReportLine> {
        let mut lines = Vec::new();
        let mut shown = Vec::new();
        if let Some(upgrades) = &self.rehearsals {
            for (plugin, result) in upgrades.plugins.iter().zip(&upgrades.results) {
                for mut line in list_upgrade_findings(result, detail) {
                    // If configurations change too, the finding may hold only until they are
                    // written. A `Gap` line says what was not tested, and so needs no such remark.
                    let may_be_temporary = self.rehearsal.is_some() && line.mark != Mark::Gap;
                    let when = if may_be_temporary {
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

    fn list_upgrade_results(&self) -> impl Iterator<Item = &RehearsalView> {
        let upgrades = self.rehearsals.iter();
        upgrades.flat_map(|upgrades| &upgrades.results)
    }

    /// Says that the rehearsals found nothing, which would otherwise look as if none had run.
    pub(super) fn describe_no_differences(&self) -> Option<ReportLine> {
        let all = Vec::from_iter(self.list_upgrade_results().chain(&self.rehearsal));
        let is_same = all.iter().all(|result| result.differences.is_empty());
        let has_tested = all
            .iter()
            .any(|result| result.rehearsed > 0 && result.untested.is_empty());
        (is_same && has_tested)
            .then(|| ReportLine::new(Mark::Remark, "rehearsed: no differences in what was tested"))
    }

    /// For the headline of a plan: the warnings, and how many changed lines of Lua no request ran.
    pub(super) fn list_caveats(&self) -> Vec<String> {
        let results = self.list_upgrade_results();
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
