//! Words the rehearsal of a whole change: its configurations, removals and releases together.
//!
//! Unlike the rehearsal of one plugin's upgrade, it belongs to no operation, and does not measure
//! which lines of code ran. Its `gaps` say what it could not test, and why.

use super::findings::list_findings;
use super::summary::{describe_early_end, describe_result, name_first_difference};
use crate::plural;
use crate::proto::v1::{DifferenceView, GapView, RehearsalView};
use crate::report::{Mark, ReportDetail, ReportLine};

/// Lists the findings, except the differences that the caller has `shown` for another rehearsal.
/// A full report ends with the summary.
pub fn describe_rehearsed_change(
    rehearsal: &RehearsalView,
    shown: &[DifferenceView],
    detail: ReportDetail,
) -> Vec<ReportLine> {
    let summary = summarize_change(rehearsal);
    if find_why_not_rehearsed(rehearsal).is_some() {
        return vec![ReportLine::new(Mark::Gap, summary)];
    }
    let mut rest = rehearsal.clone();
    rest.differences
        .retain(|difference| !is_among(difference, shown));
    let mut lines = list_findings(&rest, detail);
    if detail == ReportDetail::Full {
        lines.push(ReportLine::new(Mark::Remark, summary));
    }
    lines
}

/// A sentence such as `Rehearsed 2 of 2 changed configurations: 1 difference.`
pub fn summarize_change(rehearsal: &RehearsalView) -> String {
    if let Some(gap) = find_why_not_rehearsed(rehearsal) {
        return format!("Not rehearsed, because {}.", gap.reason);
    }
    let total = plural::count(rehearsal.configurations, "changed configuration");
    if !has_result(rehearsal) {
        // "No differences" would promise too much.
        return format!("Rehearsed 0 of {total}.");
    }
    let mut result = describe_result(rehearsal);
    // Do not repeat a single difference: the list of findings shows it just above this summary.
    if rehearsal.differences.len() > 1 {
        result += &name_first_difference(rehearsal);
    }
    format!(
        "Rehearsed {} of {total}: {result}{}.",
        rehearsal.rehearsed,
        describe_early_end(rehearsal)
    )
}

fn has_result(rehearsal: &RehearsalView) -> bool {
    rehearsal.rehearsed > 0 || !rehearsal.differences.is_empty()
}

/// The gap that prevented the whole rehearsal. Several gaps are listed as findings instead.
fn find_why_not_rehearsed(rehearsal: &RehearsalView) -> Option<&GapView> {
    match &rehearsal.gaps[..] {
        [gap] if !has_result(rehearsal) => Some(gap),
        _ => None,
    }
}

/// Whether one of `others` has the same effect on the same request. Severity and place are not
/// compared, because another rehearsal may rate it differently, or find it on further routes.
pub fn is_among(difference: &DifferenceView, others: &[DifferenceView]) -> bool {
    others.iter().any(|other| {
        other.request == difference.request
            && other.command == difference.command
            && other.change == difference.change
    })
}
