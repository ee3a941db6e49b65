//! Lists the findings of a rehearsal: its differences, its gaps, and the lines that did not run.

use super::lines;
use super::summary::{count_differences, is_harmful_warning};
use crate::plural;
use crate::proto::v1::{DifferenceView, RehearsalView};
use crate::rehearsal::{DifferenceKind, Severity, describe_assumptions};
use crate::report::{Mark, ReportDetail, ReportLine};

/// Begins a line that holds only a shell command. People copy it, so it has to stay whole.
pub const PROMPT: &str = "$ ";

/// A brief list is not followed by a summary, so it has the limits that only the summary names.
pub fn list_findings(rehearsal: &RehearsalView, detail: ReportDetail) -> Vec<ReportLine> {
    let mut findings = Vec::new();
    let mut previous_place = "";
    for difference in &rehearsal.differences {
        findings.push(describe_difference(difference, previous_place, detail));
        previous_place = &difference.place;
    }
    if rehearsal.omitted > 0 {
        let omitted = plural::count(rehearsal.omitted, "more difference");
        findings.push(ReportLine::new(Mark::Edit, format!("and {omitted}")));
    }

    let mut gaps: Vec<_> = rehearsal
        .gaps
        .iter()
        .map(|gap| gap.message.clone())
        .collect();
    gaps.extend(rehearsal.changed_lines.iter().flat_map(lines::list_not_run));
    if detail == ReportDetail::Brief {
        gaps.extend(list_limits(rehearsal));
    }
    findings.extend(gaps.into_iter().map(|gap| ReportLine::new(Mark::Gap, gap)));
    findings
}

/// Like [`list_findings`], for an upgrade, whose changed lines should have been measured.
pub fn list_upgrade_findings(rehearsal: &RehearsalView, detail: ReportDetail) -> Vec<ReportLine> {
    let mut findings = list_findings(rehearsal, detail);
    if detail == ReportDetail::Brief && rehearsal.rehearsed > 0 && rehearsal.changed_lines.is_none()
    {
        findings.push(ReportLine::new(Mark::Gap, lines::describe_share(None)));
    }
    findings
}

fn list_limits(rehearsal: &RehearsalView) -> Vec<String> {
    let mut limits = Vec::new();
    if rehearsal.rehearsed < rehearsal.configurations && rehearsal.gaps.is_empty() {
        let total = plural::count(rehearsal.configurations, "configuration");
        limits.push(format!("rehearsed only {} of {total}", rehearsal.rehearsed));
    }
    if !rehearsal.untested.is_empty() && count_differences(rehearsal) == 0 {
        limits.push(format!("not really tested, because {}", rehearsal.untested));
    }
    if rehearsal.is_cut_short {
        limits.push("the rehearsal was cut short by its time limit".to_owned());
    }
    limits
}

/// A brief line has its request only if a status changes or it warns, and a command only for harm.
fn describe_difference(
    difference: &DifferenceView,
    previous_place: &str,
    detail: ReportDetail,
) -> ReportLine {
    let DifferenceView {
        place,
        change,
        message,
        command,
        ..
    } = difference;
    let changes_status = matches!(
        DifferenceKind::parse(&difference.kind),
        Some(DifferenceKind::Opened | DifferenceKind::Denied | DifferenceKind::Status)
    );
    let mark = match Severity::parse(&difference.severity) {
        Some(Severity::Failure) => Mark::Failure,
        // A severity that this kctl does not know is shown as a warning.
        Some(Severity::Warning) | None => Mark::Warning,
        Some(Severity::Note) if detail == ReportDetail::Full || changes_status => {
            return ReportLine::new(Mark::Edit, message);
        }
        Some(Severity::Note) => {
            let condition = describe_assumptions(&difference.assumptions);
            let place = if place == previous_place {
                "there too"
            } else {
                place
            };
            let others = match difference.repeats {
                0 => String::new(),
                repeats => format!(" (and {repeats} more like it)"),
            };
            return ReportLine::new(Mark::Edit, format!("{place}: {change}{condition}{others}"));
        }
    };
    let is_harm = mark == Mark::Failure || is_harmful_warning(difference);
    let has_command = !command.is_empty() && (is_harm || detail == ReportDetail::Full);
    ReportLine::new(mark, message).with_details(has_command.then(|| format!("{PROMPT}{command}")))
}
