//! Words the rehearsal of a change of the gateway: its configurations, removals and releases
//! together. Unlike that of an upgrade, it has no operation and measures no lines.

use super::findings::list_findings;
use super::summary::{describe_early_end, describe_result, name_first_difference};
use crate::plural;
use crate::proto::v1::{DifferenceView, GapView, RehearsalView};
use crate::report::{Mark, ReportDetail, ReportLine};

/// The findings, except the `shown` differences. The full list ends with the summary.
pub fn describe_rehearsed_change(
    rehearsal: &RehearsalView,
    shown: &[DifferenceView],
    detail: ReportDetail,
) -> Vec<ReportLine> {
    let summary = summarize_change(rehearsal);
    if find_only_obstacle(rehearsal).is_some() {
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
    if let Some(gap) = find_only_obstacle(rehearsal) {
        return format!("Not rehearsed, because {}.", gap.reason);
    }
    let total = plural::count(rehearsal.configurations, "changed configuration");
    if !has_result(rehearsal) {
        // "No differences" would promise too much.
        return format!("Rehearsed 0 of {total}.");
    }
    let mut result = describe_result(rehearsal);
    // A single difference stands right above.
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

fn find_only_obstacle(rehearsal: &RehearsalView) -> Option<&GapView> {
    match &rehearsal.gaps[..] {
        [gap] if !has_result(rehearsal) => Some(gap),
        _ => None,
    }
}

/// Whether another rehearsal has found the same change for the same request. Its line may have
/// another severity, and name further routes.
pub fn is_among(difference: &DifferenceView, others: &[DifferenceView]) -> bool {
    others.iter().any(|other| {
        other.request == difference.request
            && other.command == difference.command
            && other.change == difference.change
    })
}
