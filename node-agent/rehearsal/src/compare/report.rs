//! Condenses the findings of a rehearsal into a report of a few lines.
//!
//! A *rehearsal* sends the same requests to the former and the new release of a plugin. A *finding*
//! is one change in behaviour at one *place*, such as `route pay`. Findings of one cause share a
//! line. So do *gaps*, the requests that were not rehearsed, if they have the same reason.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::PluginName;
use kctl_shared::rehearsal::{Gap, RehearsalReport};

use super::causes;
use super::findings::Findings;
use crate::plan::Plan;

/// The report is replicated with its operation, so its texts have to stay short.
const MAX_TEXT_CHARS: usize = 240;

pub(super) fn condense(findings: Findings, plan: &Plan, plugin: &PluginName) -> RehearsalReport {
    let coverage = plan.coverage.get(plugin).cloned().unwrap_or_default();
    let rehearsed = count_rehearsed(&findings, plan, plugin);

    let groups = causes::group(plan, findings.differences);
    let shown = groups.iter().take(RehearsalReport::MAX_DIFFERENCES);
    let differences: Vec<_> = shown.map(|group| group.write_line(plan)).collect();
    let omitted = count(groups.len() - differences.len());

    let mut gaps = merge_gaps(findings.gaps.into_values());
    // Add the gaps that were already known when the rehearsal was planned.
    gaps.extend(coverage.gaps);
    gaps.truncate(RehearsalReport::MAX_GAPS);
    RehearsalReport {
        configurations: coverage.configurations,
        rehearsed,
        differences,
        omitted,
        gaps,
        ..RehearsalReport::default()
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

pub(super) fn count(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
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
