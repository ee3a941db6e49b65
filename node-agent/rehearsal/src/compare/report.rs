//! Condenses the findings of a rehearsal into a report of a few lines.
//!
//! A *rehearsal* sends the same requests to the former and the new release of a plugin. A *finding*
//! is one change in behaviour at one *place*, such as `route pay`. Equal changes share a line. So
//! do *gaps*, the requests that were not rehearsed, if they have the same reason.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::PluginName;
use kctl_shared::rehearsal::{Difference, Gap, RehearsalReport};

use super::findings::{Finding, Findings};
use crate::plan::Plan;

/// The same failure is listed for up to this many places. Any other change is listed only once.
const MAX_LINES_PER_FAILURE: usize = 3;
/// The report is replicated with its operation, so its texts have to stay short.
const MAX_TEXT_CHARS: usize = 240;

pub(super) fn condense(findings: Findings, plan: &Plan, plugin: &PluginName) -> RehearsalReport {
    let coverage = plan.coverage.get(plugin).cloned().unwrap_or_default();
    let rehearsed = count_rehearsed(&findings, plan, plugin);

    let mut differences = merge_differences(findings.differences);
    let omitted = differences
        .len()
        .saturating_sub(RehearsalReport::MAX_DIFFERENCES);
    differences.truncate(RehearsalReport::MAX_DIFFERENCES);

    let mut gaps = merge_gaps(findings.gaps.into_values());
    // Add the gaps that were already known when the rehearsal was planned.
    gaps.extend(coverage.gaps);
    gaps.truncate(RehearsalReport::MAX_GAPS);
    RehearsalReport {
        configurations: coverage.configurations,
        rehearsed,
        differences,
        omitted: u32::try_from(omitted).unwrap_or(u32::MAX),
        gaps,
    }
}

/// Counts the rehearsed configurations. Of several equal ones, the plan tests only one, their
/// *sample*. All of them count as rehearsed if none of the sample's requests is a gap.
fn count_rehearsed(findings: &Findings, plan: &Plan, plugin: &PluginName) -> u32 {
    let samples: BTreeSet<_> = plan
        .requests
        .iter()
        .filter(|request| request.plugin == *plugin)
        .filter_map(|request| request.sample())
        .collect();
    let samples_with_gaps: BTreeSet<_> = findings
        .gaps
        .keys()
        .filter_map(|request_index| plan.requests[*request_index].sample())
        .collect();
    samples
        .difference(&samples_with_gaps)
        .map(|sample| sample.configurations)
        .sum()
}

/// Returns the lines for all findings, the most severe first.
fn merge_differences(mut findings: Vec<Finding>) -> Vec<Difference> {
    // Changes sort by severity, and equal ones become neighbours.
    findings.sort_by(|one, other| one.change.cmp(&other.change));
    findings
        .chunk_by(|one, other| one.change == other.change)
        .flat_map(merge_equal_changes)
        .collect()
}

/// Returns the lines for findings that all have the same change. A finding without a line of its
/// own is counted in the `repeats` of the last line.
fn merge_equal_changes(findings: &[Finding]) -> Vec<Difference> {
    let mut lines = Vec::<Difference>::new();
    for finding in findings {
        if gets_own_line(finding, &lines) {
            lines.push(write_line(finding));
        } else if let Some(last) = lines.last_mut() {
            last.repeats += 1;
        }
    }
    lines
}

fn gets_own_line(finding: &Finding, earlier_lines: &[Difference]) -> bool {
    let max_lines = if finding.change.is_failure() {
        MAX_LINES_PER_FAILURE
    } else {
        1
    };
    let is_new_place = earlier_lines.iter().all(|line| line.place != finding.place);
    is_new_place && earlier_lines.len() < max_lines
}

fn write_line(finding: &Finding) -> Difference {
    Difference {
        severity: finding.change.severity,
        kind: finding.change.kind,
        place: finding.place.clone(),
        request: shorten(&finding.request),
        change: shorten(&finding.change.text),
        repeats: 0,
    }
}

fn merge_gaps(gaps: impl Iterator<Item = Gap>) -> Vec<Gap> {
    let mut places_by_reason = BTreeMap::<String, BTreeSet<String>>::new();
    for Gap { place, reason } in gaps {
        places_by_reason.entry(reason).or_default().insert(place);
    }
    places_by_reason
        .into_iter()
        .map(|(reason, places)| Gap {
            place: summarize_places(places),
            reason,
        })
        .collect()
}

fn summarize_places(mut places: BTreeSet<String>) -> String {
    let first = shorten(&places.pop_first().unwrap_or_default());
    match places.len() {
        0 => first,
        others => format!("{first} and {others} more"),
    }
}

/// Bounds a text that plugins or users have chosen, and drops its control characters.
pub(super) fn shorten(text: &str) -> String {
    let printable = text.chars().filter(|character| !character.is_control());
    printable.take(MAX_TEXT_CHARS).collect()
}
