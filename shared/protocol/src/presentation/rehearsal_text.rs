//! Words the result of a rehearsal: its findings, its summary, and the failure that it causes.
//!
//! A rehearsal sends the same requests through a gateway before and after an upgrade or another
//! change. A difference is a request that they treat differently. A severe difference stops the
//! change, unless the user allows its effect with `--accept`.

mod change;
mod findings;
mod lines;
mod summary;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeSet;
use std::fmt::Display;

use crate::codes::Code;
use crate::proto::v1::{OperationView, RehearsalView};
use crate::rehearsal::{DifferenceKind, RehearsalReport, Severity};
use crate::spec::Failure;

pub use self::change::{describe_rehearsed_change, is_among, summarize_change};
pub use self::findings::{PROMPT, list_findings, list_upgrade_findings};
pub use self::summary::{describe_outcome, describe_warnings, qualify_success, summarize};

/// The failure with which the report stops the change, if it does. `subject` is a plugin, or
/// `the change`.
pub fn describe_failure(subject: impl Display, report: &RehearsalReport) -> Option<Failure> {
    let first = report.failures().next()?;
    let effects = report.failures().map(|found| accepting_word(found.kind));
    let advice = advise(effects.collect());
    let message = format!("{subject} failed its rehearsal: {first}. {advice}");
    Some(Failure::new(Code::REHEARSAL_FAILED, message))
}

/// What the user can do about the failed rehearsals of one command.
pub fn advise_on_failures(operations: &[OperationView]) -> String {
    let rehearsals = operations.iter().flat_map(|operation| &operation.rehearsal);
    advise(list_failed_effects(rehearsals))
}

/// The same for the rehearsal of a whole change.
pub fn advise_on_change(rehearsal: &Option<RehearsalView>) -> String {
    match list_failed_effects(rehearsal) {
        Some(effects) => {
            let effects = Vec::from_iter(effects).join(",");
            format!("correct the change; if that is intended, add --accept {effects}")
        }
        None => "correct the change; to make it anyway, add --accept rehearsal".to_owned(),
    }
}

fn list_failed_effects<'a>(
    rehearsals: impl IntoIterator<Item = &'a RehearsalView>,
) -> Option<BTreeSet<&'static str>> {
    let differences = rehearsals.into_iter().flat_map(|own| &own.differences);
    differences
        .filter(|difference| difference.severity == Severity::Failure)
        .map(|failure| DifferenceKind::parse(&failure.kind).and_then(accepting_word))
        .collect()
}

/// `effects` are the values of `--accept` that together allow all failures. It is `None` if some
/// failure has no such value; then only an option that overrides the whole rehearsal helps.
fn advise(effects: Option<BTreeSet<&str>>) -> String {
    match effects {
        Some(effects) => {
            let effects = Vec::from_iter(effects).join(",");
            format!("If that is intended, add --accept {effects}")
        }
        None => "To go on anyway, add --accept rehearsal".to_owned(),
    }
}

/// The value of `--accept` that allows this kind of difference.
pub fn accepting_word(kind: DifferenceKind) -> Option<&'static str> {
    kind.effect()?.accepting_word()
}

/// The values of `--accept` that a person gives by confirming a change after these findings. `None`
/// if no such value allows one of its failures.
pub fn list_confirmed_effects(rehearsal: &RehearsalView) -> Option<BTreeSet<&'static str>> {
    let mut effects = list_failed_effects([rehearsal])?;
    for difference in &rehearsal.differences {
        // An effect that rests on invented parts is too vague to turn its watch off.
        if difference.severity == Severity::Warning && difference.assumptions.is_empty() {
            effects.extend(DifferenceKind::parse(&difference.kind).and_then(accepting_word));
        }
    }
    Some(effects)
}
