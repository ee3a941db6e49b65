//! Sums up rehearsals, for the headline and the last line of a command or a plan.
//!
//! A *grave* warning is an opening, an error or a hang that stops no upgrade, because it rests on
//! an assumption or because the user has accepted it.

use super::lines;
use crate::plural;
use crate::proto::v1::{DifferenceView, OperationView, RehearsalView};
use crate::rehearsal::{DifferenceKind, Severity, describe_assumptions};

/// The kinds of grave warnings, each with its noun.
const GRAVE_KINDS: [(DifferenceKind, &str); 3] = [
    (DifferenceKind::Opened, "opening"),
    (DifferenceKind::Error, "error"),
    (DifferenceKind::Hang, "hang"),
];

/// A sentence such as `Rehearsed 3 of 4 configurations: 1 difference; ran 2 of 2 changed lines.`
/// Returns `None` without a result, and for an unused plugin.
pub fn summarize(operation: &OperationView) -> Option<String> {
    let rehearsal = operation.rehearsal.as_ref()?;
    let rehearsed = rehearsal.rehearsed;
    if rehearsed == 0 && count_differences(rehearsal) == 0 {
        if let Some(gap) = rehearsal.gaps.first() {
            return Some(format!("Not rehearsed, because {}.", gap.reason));
        }
        if rehearsal.configurations == 0 {
            return None;
        }
    }

    let total = plural::count(rehearsal.configurations, "configuration");
    let outcome = describe_outcome(rehearsal);
    Some(format!("Rehearsed {rehearsed} of {total}: {outcome}."))
}

/// Such as `no differences; ran 14 of 17 changed lines`. The first part alone would promise too
/// much.
pub fn describe_outcome(rehearsal: &RehearsalView) -> String {
    let differences = describe_differences(rehearsal);
    let share = lines::describe_share(rehearsal.changed_lines.as_ref());
    format!("{differences}; {share}{}", describe_early_end(rehearsal))
}

/// Such as `2 differences (▲ 1 error)`.
pub(super) fn describe_differences(rehearsal: &RehearsalView) -> String {
    let mut differences = match count_differences(rehearsal) {
        0 => "no differences".to_owned(),
        count => plural::count(count, "difference"),
    };
    let warnings = list_grave_warnings([rehearsal]);
    if !warnings.is_empty() {
        differences += &format!(" (▲ {})", count_by_kind(&warnings));
    }
    differences
}

pub(super) fn describe_early_end(rehearsal: &RehearsalView) -> &'static str {
    if rehearsal.is_cut_short {
        "; cut short by its time limit"
    } else {
        ""
    }
}

fn count_differences(rehearsal: &RehearsalView) -> usize {
    rehearsal.differences.len() + rehearsal.omitted as usize
}

/// Such as `the rehearsal warns of 1 error, if the upstream answers 404 without a body`. Returns
/// `None` without grave warnings.
pub fn describe_warnings<'a>(
    rehearsals: impl IntoIterator<Item = &'a RehearsalView>,
) -> Option<String> {
    let warnings = list_grave_warnings(rehearsals);
    let assumptions = &warnings.first()?.assumptions;
    let condition = if warnings
        .iter()
        .all(|other| other.assumptions == *assumptions)
    {
        describe_assumptions(assumptions)
    } else if assumptions.is_empty() {
        String::new()
    } else {
        format!(", the first if {}", assumptions.join(" and "))
    };
    let counts = count_by_kind(&warnings);
    Some(format!("the rehearsal warns of {counts}{condition}"))
}

/// Continues a sentence of success with `, but the rehearsal warns of …`; empty without grave
/// warnings.
pub fn qualify_success<'a>(rehearsals: impl IntoIterator<Item = &'a RehearsalView>) -> String {
    match describe_warnings(rehearsals) {
        Some(warnings) => format!(", but {warnings}"),
        None => String::new(),
    }
}

/// In the order of [`GRAVE_KINDS`].
fn list_grave_warnings<'a>(
    rehearsals: impl IntoIterator<Item = &'a RehearsalView>,
) -> Vec<&'a DifferenceView> {
    let mut warnings: Vec<_> = rehearsals
        .into_iter()
        .flat_map(|rehearsal| &rehearsal.differences)
        .filter(|difference| is_grave_warning(difference))
        .collect();
    warnings.sort_by_key(|warning| DifferenceKind::parse(&warning.kind));
    warnings
}

fn is_grave_warning(difference: &DifferenceView) -> bool {
    difference.severity == Severity::Warning
        && GRAVE_KINDS.iter().any(|(kind, _)| difference.kind == *kind)
}

/// Such as `2 errors and 1 hang`.
fn count_by_kind(warnings: &[&DifferenceView]) -> String {
    let mut counts = Vec::new();
    for (kind, noun) in GRAVE_KINDS {
        let count = warnings
            .iter()
            .filter(|warning| warning.kind == kind)
            .count();
        if count > 0 {
            counts.push(plural::count(count, noun));
        }
    }
    counts.join(" and ")
}
