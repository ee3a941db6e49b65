//! Words the result of a rehearsal: its findings, its summary, and the failure that it causes.
//!
//! A *rehearsal* sends the same requests through the old and the new release of a plugin, before an
//! upgrade. A *difference* is a request that they treat differently, and a *gap* is a part that
//! could not be rehearsed.

use std::collections::BTreeSet;

use crate::codes::Code;
use crate::name::PluginName;
use crate::plural;
use crate::proto::v1::{OperationView, RehearsalView};
use crate::rehearsal::{DifferenceKind, RehearsalReport, Severity};
use crate::spec::Failure;

/// A line for each difference and each gap, such as `✖ route pay, GET: 401 → 200`.
pub fn list_findings(operation: &OperationView) -> Vec<String> {
    let Some(rehearsal) = &operation.rehearsal else {
        return Vec::new();
    };
    let mut lines = Vec::new();
    for difference in &rehearsal.differences {
        let mark = match Severity::parse(&difference.severity) {
            Some(Severity::Failure) => "✖",
            // A severity that this kctl does not know is shown as a warning.
            Some(Severity::Warning) | None => "▲",
            Some(Severity::Note) => "~",
        };
        lines.push(format!("{mark} {}", difference.message));
    }
    if rehearsal.omitted > 0 {
        lines.push(format!(
            "~ and {}",
            plural::count(rehearsal.omitted, "more difference")
        ));
    }
    lines.extend(
        rehearsal
            .gaps
            .iter()
            .map(|gap| format!("– {}", gap.message)),
    );
    lines
}

/// A sentence such as `Rehearsed 3 of 4 configurations: 1 difference.` Returns `None` without a
/// result, and for an unused plugin.
pub fn summarize(operation: &OperationView) -> Option<String> {
    let rehearsal = operation.rehearsal.as_ref()?;
    let RehearsalView {
        configurations,
        rehearsed,
        ..
    } = *rehearsal;
    let differences = rehearsal.differences.len() + rehearsal.omitted as usize;
    if rehearsed == 0 && differences == 0 {
        if let Some(gap) = rehearsal.gaps.first() {
            return Some(format!("Not rehearsed, because {}.", gap.reason));
        }
        if configurations == 0 {
            return None;
        }
    }

    let total = plural::count(configurations, "configuration");
    let result = match differences {
        0 => "no differences".to_owned(),
        count => plural::count(count, "difference"),
    };
    Some(format!("Rehearsed {rehearsed} of {total}: {result}."))
}

/// The failure with which the report stops the upgrade, if it does.
pub fn describe_failure(plugin: &PluginName, report: &RehearsalReport) -> Option<Failure> {
    let first = report.failures().next()?;
    let advice = advise(
        report
            .failures()
            .map(|failure| accepting_word(failure.kind)),
    );
    let message = format!("{plugin} failed its rehearsal: {first}. {advice}");
    Some(Failure::new(Code::REHEARSAL_FAILED, message))
}

/// What the user can do about the failed rehearsals of one command.
pub fn advise_on_failures(operations: &[OperationView]) -> String {
    let failures = operations
        .iter()
        .flat_map(|operation| &operation.rehearsal)
        .flat_map(|rehearsal| &rehearsal.differences)
        .filter(|difference| Severity::parse(&difference.severity) == Some(Severity::Failure));
    advise(failures.map(|failure| DifferenceKind::parse(&failure.kind).and_then(accepting_word)))
}

/// `accept_values` has an item for each failure: the value of `--accept` that allows it, or `None`
/// if no value does.
fn advise(accept_values: impl Iterator<Item = Option<&'static str>>) -> String {
    // `--accept` helps only if it covers every failure, so a single `None` makes this `None`.
    let effects: Option<BTreeSet<_>> = accept_values.collect();
    let how_to_proceed = match effects {
        Some(effects) => {
            format!(
                "If that is intended, add --accept {}",
                Vec::from_iter(effects).join(",")
            )
        }
        None => "To install it anyway, add --no-traffic-check".to_owned(),
    };
    format!("{how_to_proceed}; to reproduce it: kctl plugin try PATH")
}

/// The value of `--accept` that allows this kind of difference.
pub fn accepting_word(kind: DifferenceKind) -> Option<&'static str> {
    match kind {
        DifferenceKind::Opened => Some("open"),
        DifferenceKind::Denied => Some("4xx"),
        DifferenceKind::Hang => Some("slower"),
        _ => None,
    }
}
