//! Lists the findings of a rehearsal: the requests that are treated differently after the change,
//! and the gaps, which are what the rehearsal did not test.

use super::lines;
use super::summary::{count_differences, is_harmful_warning};
use crate::plural;
use crate::proto::v1::{DifferenceView, RehearsalView};
use crate::rehearsal::{DifferenceKind, Severity, describe_assumptions};
use crate::report::{Mark, ReportDetail, ReportLine};

/// Begins a line that holds only a shell command. People copy it, so it has to stay whole.
pub const PROMPT: &str = "$ ";

/// One line for each difference, then one for each gap.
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
    // A full report ends with a summary, which has these caveats already.
    if detail == ReportDetail::Brief {
        gaps.extend(list_caveats(rehearsal));
    }
    findings.extend(gaps.into_iter().map(|gap| ReportLine::new(Mark::Gap, gap)));
    findings
}

/// Like [`list_findings`], for an upgrade. Its rehearsal should measure which changed lines of code
/// ran, so a missing measurement is one more caveat.
pub fn list_upgrade_findings(rehearsal: &RehearsalView, detail: ReportDetail) -> Vec<ReportLine> {
    let mut findings = list_findings(rehearsal, detail);
    let lacks_measurement = rehearsal.rehearsed > 0 && rehearsal.changed_lines.is_none();
    if detail == ReportDetail::Brief && lacks_measurement {
        findings.push(ReportLine::new(Mark::Gap, lines::NOT_MEASURED));
    }
    findings
}

/// The reasons why the rehearsal as a whole may have missed differences.
fn list_caveats(rehearsal: &RehearsalView) -> Vec<String> {
    let mut caveats = Vec::new();
    // If there are gaps, they already name what was left out.
    if rehearsal.rehearsed < rehearsal.configurations && rehearsal.gaps.is_empty() {
        let total = plural::count(rehearsal.configurations, "configuration");
        caveats.push(format!("rehearsed only {} of {total}", rehearsal.rehearsed));
    }
    if !rehearsal.untested.is_empty() && count_differences(rehearsal) == 0 {
        caveats.push(format!("not really tested, because {}", rehearsal.untested));
    }
    if rehearsal.is_cut_short {
        caveats.push("the rehearsal was cut short by its time limit".to_owned());
    }
    caveats
}

/// A failure or a warning may be followed by the command that reproduces it. A brief report has
/// that command only for a difference that harms clients.
fn describe_difference(
    difference: &DifferenceView,
    previous_place: &str,
    detail: ReportDetail,
) -> ReportLine {
    let mark = match Severity::parse(&difference.severity) {
        Some(Severity::Note) => {
            return ReportLine::new(Mark::Edit, word_note(difference, previous_place, detail));
        }
        Some(Severity::Failure) => Mark::Failure,
        // A severity that this kctl does not know is shown as a warning.
        Some(Severity::Warning) | None => Mark::Warning,
    };
    let command = &difference.command;
    let is_harmful = mark == Mark::Failure || is_harmful_warning(difference);
    let shows_command = !command.is_empty() && (is_harmful || detail == ReportDetail::Full);
    ReportLine::new(mark, &difference.message)
        .with_details(shows_command.then(|| format!("{PROMPT}{command}")))
}

/// The whole message names the place (such as `route pay`), the request and the change. A brief
/// report omits the request and a repeated place, unless the response's status changes.
fn word_note(note: &DifferenceView, previous_place: &str, detail: ReportDetail) -> String {
    let changes_status = matches!(
        DifferenceKind::parse(&note.kind),
        Some(DifferenceKind::Opened | DifferenceKind::Denied | DifferenceKind::Status)
    );
    if detail == ReportDetail::Full || changes_status {
        return note.message.clone();
    }
    let place = if note.place == previous_place {
        "there too"
    } else {
        &note.place
    };
    let condition = describe_assumptions(&note.assumptions);
    let others = match note.repeats {
        0 => String::new(),
        repeats => format!(" (and {repeats} more like it)"),
    };
    format!("{place}: {}{condition}{others}", note.change)
}
