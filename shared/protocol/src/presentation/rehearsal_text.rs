//! Words the result of a rehearsal: its findings, its summary, and the failure that it causes.
//!
//! A rehearsal sends the same requests through a gateway before and after an upgrade or another
//! change. A difference is a request that they treat differently, and a *gap* is a part that could
//! not be rehearsed.

mod change;
mod findings;
mod lines;
mod summary;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeSet;

use crate::codes::Code;
use crate::level::FeatureLevel;
use crate::name::PluginName;
use crate::proto::v1::OperationView;
use crate::rehearsal::{DifferenceKind, RehearsalReport, Severity};
use crate::spec::Failure;

pub use self::change::{describe_rehearsed_change, is_among, summarize_change};
pub use self::findings::{PROMPT, list_findings, list_upgrade_findings};
pub use self::summary::{describe_outcome, describe_warnings, qualify_success, summarize};

/// The failure with which the report stops the upgrade, if it does.
pub fn describe_failure(plugin: &PluginName, report: &RehearsalReport) -> Option<Failure> {
    describe_failure_at(FeatureLevel::SIX, plugin, report)
}

/// Like [`describe_failure`], with only the options that a cluster of this `level` takes.
pub fn describe_failure_at(
    level: FeatureLevel,
    plugin: &PluginName,
    report: &RehearsalReport,
) -> Option<Failure> {
    let first = report.failures().next()?;
    let advice = advise(
        level,
        report
            .failures()
            .map(|failure| accepting_word(failure.kind)),
    );
    let message = format!("{plugin} failed its rehearsal: {first}. {advice}");
    Some(Failure::new(Code::REHEARSAL_FAILED, message))
}

/// What the user can do about the failed rehearsals of one command.
pub fn advise_on_failures(level: FeatureLevel, operations: &[OperationView]) -> String {
    let failures = operations
        .iter()
        .flat_map(|operation| &operation.rehearsal)
        .flat_map(|rehearsal| &rehearsal.differences)
        .filter(|difference| Severity::parse(&difference.severity) == Some(Severity::Failure));
    advise(
        level,
        failures.map(|failure| DifferenceKind::parse(&failure.kind).and_then(accepting_word)),
    )
}

/// `accept_values` has an item for each failure: the value of `--accept` that allows it, or `None`
/// if only `rehearsal` does.
fn advise(
    level: FeatureLevel,
    accept_values: impl Iterator<Item = Option<&'static str>>,
) -> String {
    // These values help only if they cover every failure, so a single `None` makes this `None`.
    let effects: Option<BTreeSet<_>> = accept_values.collect();
    match effects {
        Some(effects) => {
            format!(
                "If that is intended, add --accept {}",
                Vec::from_iter(effects).join(",")
            )
        }
        None if level < FeatureLevel::SIX => {
            "To install it anyway, add --no-traffic-check".to_owned()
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
