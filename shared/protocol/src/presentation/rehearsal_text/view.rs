//! Turns an agent's report of a rehearsal into the view that the API returns, and that all texts
//! are made from.

use crate::proto::v1::{ChangedLinesView, DifferenceView, GapView, LineRangeView, RehearsalView};
use crate::rehearsal::{ChangedLines, Difference, LineRange, RehearsalGap, RehearsalReport};

impl From<&RehearsalReport> for RehearsalView {
    fn from(report: &RehearsalReport) -> Self {
        Self {
            finished: true,
            // A report does not name the node that ran the rehearsal.
            node: String::new(),
            configurations: report.configurations,
            rehearsed: report.rehearsed,
            differences: report.differences.iter().map(view_difference).collect(),
            omitted: report.omitted,
            gaps: report.gaps.iter().map(view_gap).collect(),
            changed_lines: report.changed_lines.as_ref().map(view_lines),
            is_cut_short: report.is_cut_short,
            untested: explain_untested(report).to_owned(),
        }
    }
}

/// Why a lack of differences would mean little. Empty if the release was really tested.
fn explain_untested(report: &RehearsalReport) -> &'static str {
    match report.changed_lines {
        _ if report.none_passed => "no request passed, before or after",
        Some(ChangedLines {
            total: 1.., ran: 0, ..
        }) => "no changed line ran",
        _ => "",
    }
}

fn view_difference(difference: &Difference) -> DifferenceView {
    DifferenceView {
        severity: difference.severity.into(),
        kind: difference.kind.into(),
        place: difference.place.clone(),
        request: difference.request.clone(),
        change: difference.change.clone(),
        repeats: difference.repeats,
        message: difference.to_string(),
        assumptions: difference.assumptions.clone(),
        command: difference.command.clone(),
    }
}

fn view_gap(gap: &RehearsalGap) -> GapView {
    GapView {
        place: gap.place.clone(),
        reason: gap.reason.clone(),
        message: gap.to_string(),
    }
}

fn view_lines(lines: &ChangedLines) -> ChangedLinesView {
    ChangedLinesView {
        total: lines.total,
        ran: lines.ran,
        not_run: lines.not_run.iter().map(view_range).collect(),
    }
}

fn view_range(range: &LineRange) -> LineRangeView {
    LineRangeView {
        file: range.file.clone(),
        first: range.first,
        last: range.last,
        count: range.count,
        is_removed: range.is_removed,
        is_beyond_probes: range.is_beyond_probes,
    }
}
