//! Sums up rehearsals, for the headline and the last line of a command or a plan.
//!
//! A harmful difference normally fails the rehearsal. It is only a warning if the user has accepted
//! it, or if it rests on an assumption, such as an invented answer of the upstream. Summaries point
//! out such warnings, so that a success does not hide them.

use super::lines;
use crate::plural;
use crate::proto::v1::{DifferenceView, OperationView, RehearsalView};
use crate::rehearsal::{DifferenceKind, Severity, describe_assumptions};

/// The kinds of harmful differences, each with its noun. `Opened`: a denied request now passes.
const HARMFUL_KINDS: [(DifferenceKind, &str); 4] = [
    (DifferenceKind::Opened, "opening"),
    (DifferenceKind::Error, "error"),
    (DifferenceKind::ServerError, "server error"),
    (DifferenceKind::Hang, "hang"),
];

/// Enough for two statuses and the place of an error.
const MAX_CHANGE_CHARS: usize = 70;

/// A sentence such as `Rehearsed 3 of 4 configurations: 1 difference, route pay: 401 → 200; ran 2
/// of 2 changed lines.` Returns `None` if the operation has no rehearsal, or if the plugin has no
/// configuration to rehearse.
pub fn summarize(operation: &OperationView) -> Option<String> {
    let rehearsal = operation.rehearsal.as_ref()?;
    let rehearsed = rehearsal.rehearsed;
    if rehearsed == 0 && count_differences(rehearsal) == 0 {
        // A gap says what could not be tested, and why.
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

/// Such as `no differences in what was tested; ran 14 of 17 changed lines`.
pub fn describe_outcome(rehearsal: &RehearsalView) -> String {
    let result = describe_result(rehearsal) + &name_first_difference(rehearsal);
    let share = lines::describe_share(rehearsal.changed_lines.as_ref());
    format!("{result}; {share}{}", describe_early_end(rehearsal))
}

/// Counts the differences. Without any, says whether the test was thorough enough to mean much.
pub(super) fn describe_result(rehearsal: &RehearsalView) -> String {
    match (count_differences(rehearsal), rehearsal.untested.as_str()) {
        (0, "") => "no differences in what was tested".to_owned(),
        (0, reason) => format!("not really tested, because {reason}"),
        (count, _) => {
            let differences = plural::count(count, "difference");
            match list_harmful_warnings([rehearsal]).as_slice() {
                [] => differences,
                warnings => format!("{differences} (▲ {})", count_by_kind(warnings)),
            }
        }
    }
}

/// Continues [`describe_result`] with the first difference, which is the most severe.
pub(super) fn name_first_difference(rehearsal: &RehearsalView) -> String {
    match &rehearsal.differences[..] {
        [] => String::new(),
        [only] => format!(", {}", name_briefly(only)),
        [first, ..] => format!(", above all {}", name_briefly(first)),
    }
}

/// Such as `route pay: 401 → 200`. A long text is cut between words; the findings show all of it.
fn name_briefly(difference: &DifferenceView) -> String {
    let mut change = difference.change.clone();
    if let Some((limit, _)) = change.char_indices().nth(MAX_CHANGE_CHARS) {
        let end = change[..limit].rfind(' ').unwrap_or(limit);
        change.replace_range(end.., " […]");
    }
    format!("{}: {change}", difference.place)
}

pub(super) fn describe_early_end(rehearsal: &RehearsalView) -> &'static str {
    if rehearsal.is_cut_short {
        "; cut short by its time limit"
    } else {
        ""
    }
}

pub(super) fn count_differences(rehearsal: &RehearsalView) -> usize {
    rehearsal.differences.len() + rehearsal.omitted as usize
}

/// Such as `the rehearsal warns of 1 error, if the upstream answers 404 without a body`. Returns
/// `None` without harmful warnings.
pub fn describe_warnings<'a>(
    rehearsals: impl IntoIterator<Item = &'a RehearsalView>,
) -> Option<String> {
    let warnings = list_harmful_warnings(rehearsals);
    // Name only the assumptions of the first warning, and say so if the others differ.
    let assumptions = &warnings.first()?.assumptions;
    let are_shared = warnings.iter().all(|w| w.assumptions == *assumptions);
    let condition = if are_shared {
        describe_assumptions(assumptions)
    } else if assumptions.is_empty() {
        String::new()
    } else {
        format!(", the first if {}", assumptions.join(" and "))
    };
    let counts = count_by_kind(&warnings);
    Some(format!("the rehearsal warns of {counts}{condition}"))
}

/// Continues a sentence of success with `, but the rehearsal warns of …`; empty without such
/// warnings.
pub fn qualify_success<'a>(rehearsals: impl IntoIterator<Item = &'a RehearsalView>) -> String {
    match describe_warnings(rehearsals) {
        Some(warnings) => format!(", but {warnings}"),
        None => String::new(),
    }
}

/// In the order of [`HARMFUL_KINDS`].
fn list_harmful_warnings<'a>(
    rehearsals: impl IntoIterator<Item = &'a RehearsalView>,
) -> Vec<&'a DifferenceView> {
    let mut warnings: Vec<_> = rehearsals
        .into_iter()
        .flat_map(|rehearsal| &rehearsal.differences)
        .filter(|difference| is_harmful_warning(difference))
        .collect();
    warnings.sort_by_key(|warning| DifferenceKind::parse(&warning.kind));
    warnings
}

pub(super) fn is_harmful_warning(difference: &DifferenceView) -> bool {
    difference.severity == Severity::Warning
        && HARMFUL_KINDS
            .iter()
            .any(|(kind, _)| difference.kind == *kind)
}

/// Such as `2 errors and 1 hang`.
fn count_by_kind(warnings: &[&DifferenceView]) -> String {
    let mut counts = Vec::new();
    for (kind, noun) in HARMFUL_KINDS {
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
