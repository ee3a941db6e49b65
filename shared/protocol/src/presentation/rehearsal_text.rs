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

use crate::codes::Code;
use crate::name::PluginName;
use crate::proto::v1::OperationView;
use crate::rehearsal::{DifferenceKind, RehearsalReport, Severity};
use crate::spec::Failure;

pub use self::change::{describe_rehearsed_change, is_among, summarize_change};
pub use self::findings::{PROMPT, list_findings, list_upgrade_findings};
pub use self::summary::{describe_outcome, describe_warnings, qualify_success, summarize};

/// The failure with which the report stops the upgrade, if it does.
pub fn describe_failure(plugin: &PluginName, report: &RehearsalReport) -> Option<Failure> {
    let first = report.failures().next()?;
    let effects = report.failures().map(|found| accepting_word(found.kind));
    let advice = advise(effects.collect());
    let message = format!("{plugin} failed its rehearsal: {first}. {advice}");
    Some(Failure::new(Code::REHEARSAL_FAILED, message))
}

/// What the user can do about the failed rehearsals of one command.
pub fn advise_on_failures(operations: &[OperationView]) -> String {
    let effects = operations
        .iter()
        .flat_map(|operation| &operation.rehearsal)
        .flat_map(|rehearsal| &rehearsal.differences)
        .filter(|difference| difference.severity == Severity::Failure)
        .map(|failure| DifferenceKind::parse(&failure.kind).and_then(accepting_word));
    advise(effects.collect())
}

/// `effects` are the values of `--accept` that together allow all failures. It is `None` if some
/// failure has no such value; then only an option that overrides the whole rehearsal helps.
fn advise(effects: Option<BTreeSet<&str>>) -> String {
    match effects {
        Some(effects) => {
            let effects = Vec::from_iter(effects).join(",");
            format!("If that is intended, add --accept {effects}")
        }
        None => "To install it anyway, add --accept rehearsal".to_owned(),
    }
}

/// The value of `--accept` that allows this kind of difference.
pub fn accepting_word(kind: DifferenceKind) -> Option<&'static str> {
    match kind {
        DifferenceKind::Opened => Some("open"),
        DifferenceKind::Denied => Some("4xx"),
        DifferenceKind::Hang | DifferenceKind::Wait => Some("slower"),
        _ => None,
    }
}
