//! Condenses the findings of a rehearsal into a report of a few lines. Findings of one cause share
//! a line. So do gaps, the places that could not be tested, if they have the same reason.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::{Difference, RehearsalGap, RehearsalReport};

use super::causes::{self, Group};
use super::findings::Findings;
use super::secrets::Mask;
use crate::plan::RehearsalPlan;

/// The report is replicated with its operation, so its texts have to stay short.
const MAX_TEXT_CHARS: usize = 240;
/// The most lines for side effects; the report only counts further ones. A side effect is a
/// harmless difference that a changed configuration causes only in requests that the rehearsal has
/// edited. Two lines allow one request with the former configured value, and one with the new one.
const MAX_SIDE_EFFECTS: usize = 2;

pub(super) fn condense(
    findings: Findings,
    plan: &RehearsalPlan,
    plugins: &[&PluginName],
    mask: &Mask,
) -> RehearsalReport {
    let coverages = plugins.iter().filter_map(|name| plan.coverage.get(*name));
    let rehearsed = plugins
        .iter()
        .map(|plugin| count_rehearsed(&findings, plan, plugin))
        .sum();

    let groups = causes::group(plan, findings.differences);
    let differences = write_lines(plan, &groups, mask);
    let omitted = count(groups.len() - differences.len());

    let unseen_outputs = findings.remarks;
    let mut gaps = merge_gaps(findings.gaps.into_values().chain(unseen_outputs));
    // Add the configurations and probes for which the plan has no request at all.
    for gap in coverages.clone().flat_map(|coverage| &coverage.gaps) {
        if !gaps.contains(gap) {
            gaps.push(gap.clone());
        }
    }
    gaps.truncate(RehearsalReport::MAX_GAPS);
    RehearsalReport {
        configurations: coverages.map(|coverage| coverage.configurations).sum(),
        rehearsed,
        differences,
        omitted,
        gaps,
        spares_upstreams: !findings.changes_upstream,
        admits_clients: findings.admits_clients,
        ..RehearsalReport::default()
    }
}

fn write_lines(plan: &RehearsalPlan, groups: &[Group], mask: &Mask) -> Vec<Difference> {
    let mut shown = Vec::new();
    let mut side_effects = 0;
    for group in groups {
        let is_side_effect = group.is_side_effect(plan);
        side_effects += usize::from(is_side_effect);
        if !is_side_effect || side_effects <= MAX_SIDE_EFFECTS {
            shown.push(group);
        }
    }
    shown.truncate(RehearsalReport::MAX_DIFFERENCES);
    shown
        .iter()
        .map(|group| group.write_line(plan, mask))
        .collect()
}

/// Counts the rehearsed configurations. Of several equal ones, the plan tests only one, the sample.
/// They all count as rehearsed, unless one of the sample's requests could not test the plugin.
fn count_rehearsed(findings: &Findings, plan: &RehearsalPlan, plugin: &PluginName) -> u32 {
    let mut samples = BTreeSet::new();
    let mut with_gaps = BTreeSet::new();
    for (position, request) in plan.requests.iter().enumerate() {
        if request.plugin == *plugin {
            samples.extend(request.sample());
            if findings.gaps.contains_key(&position) {
                with_gaps.extend(request.sample());
            }
        }
    }
    let rehearsed = samples.difference(&with_gaps);
    rehearsed.map(|sample| sample.configurations).sum()
}

pub(super) fn count(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

fn merge_gaps(gaps: impl Iterator<Item = RehearsalGap>) -> Vec<RehearsalGap> {
    let mut places_by_reason = BTreeMap::<String, BTreeSet<String>>::new();
    for RehearsalGap { place, reason } in gaps {
        places_by_reason.entry(reason).or_default().insert(place);
    }
    places_by_reason
        .into_iter()
        .map(|(reason, places)| RehearsalGap {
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
