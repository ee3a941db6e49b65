//! Collects the findings of a comparison, and condenses them into a report of a few lines.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::PluginName;
use kctl_shared::rehearsal::{Difference, DifferenceKind, Gap, RehearsalReport, Severity};

use crate::plan::{Origin, Plan};

/// A failure gets a line for each of so many routes. Other changes get one line.
const MAX_ROUTES_OF_FAILURE: usize = 3;
const MAX_TEXT_CHARS: usize = 240;

/// A difference without its place.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Change {
    severity: Severity,
    pub kind: DifferenceKind,
    text: String,
}

impl Change {
    pub fn new(severity: Severity, kind: DifferenceKind, text: String) -> Self {
        Self {
            severity,
            kind,
            text,
        }
    }

    pub fn at_most(self, worst: Severity) -> Self {
        Self {
            // The most severe is the least.
            severity: self.severity.max(worst),
            ..self
        }
    }
}

#[derive(Debug)]
struct Finding {
    /// The request's position in the plan.
    index: Option<usize>,
    place: String,
    request: String,
    change: Change,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    differences: Vec<Finding>,
    /// By the request's position in the plan.
    gaps: BTreeMap<usize, Gap>,
}

impl Findings {
    pub fn add(&mut self, place: String, change: Change) {
        self.differences.push(Finding {
            index: None,
            place,
            request: String::new(),
            change,
        });
    }

    /// Ignores a change that the request has shown already, before other plugins were skipped.
    pub fn add_for_request(&mut self, index: usize, place: &str, request: &str, change: Change) {
        let is_known = self
            .differences
            .iter()
            .any(|known| known.index == Some(index) && known.change.text == change.text);
        if !is_known {
            self.differences.push(Finding {
                index: Some(index),
                place: place.to_owned(),
                request: request.to_owned(),
                change,
            });
        }
    }

    pub fn add_gap(&mut self, index: usize, place: String, reason: String) {
        self.gaps.insert(index, Gap { place, reason });
    }

    /// Turns a failure into a warning unless another run has one of its kind. That may be for
    /// another request, because a fault can strike at random.
    pub fn confirmed_by(mut self, other: Self) -> Self {
        let rating = |finding: &Finding| (finding.change.severity, finding.change.kind);
        let confirmed: BTreeSet<_> = other.differences.iter().map(rating).collect();
        for finding in &mut self.differences {
            if finding.change.severity == Severity::Failure && !confirmed.contains(&rating(finding))
            {
                finding.change.severity = Severity::Warning;
                finding.change.text.insert_str(0, "in one of two runs, ");
            }
        }
        self
    }

    pub fn suspects(&self) -> impl Iterator<Item = usize> {
        self.differences.iter().filter_map(|finding| finding.index)
    }

    pub fn into_report(self, plan: &Plan, plugin: &PluginName) -> RehearsalReport {
        let coverage = plan.coverage.get(plugin).cloned().unwrap_or_default();
        let rehearsed = self.count_rehearsed(plan, plugin);

        let mut differences = merge_differences(self.differences);
        let omitted = differences
            .len()
            .saturating_sub(RehearsalReport::MAX_DIFFERENCES);
        differences.truncate(RehearsalReport::MAX_DIFFERENCES);

        let mut gaps = merge_gaps(self.gaps.into_values());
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

    /// Counts the configurations whose requests were all judged.
    fn count_rehearsed(&self, plan: &Plan, plugin: &PluginName) -> u32 {
        let mut is_complete = BTreeMap::new();
        for (index, request) in plan.requests.iter().enumerate() {
            if let Origin::Generated(sample) = &request.origin
                && request.plugin == *plugin
            {
                *is_complete.entry(sample).or_insert(true) &= !self.gaps.contains_key(&index);
            }
        }
        is_complete.retain(|_, is_complete| *is_complete);
        is_complete.keys().map(|sample| sample.configurations).sum()
    }
}

/// Sorts by severity, and counts equal changes in place of listing them.
fn merge_differences(mut findings: Vec<Finding>) -> Vec<Difference> {
    findings.sort_by(|one, other| one.change.cmp(&other.change));
    let mut differences = Vec::new();
    for equal in findings.chunk_by(|one, other| one.change == other.change) {
        let mut lines = Vec::<Difference>::new();
        for finding in equal {
            let is_new_place = lines.iter().all(|line| line.place != finding.place);
            let deserves_line = finding.change.severity == Severity::Failure
                && is_new_place
                && lines.len() < MAX_ROUTES_OF_FAILURE;
            match lines.last_mut() {
                Some(last) if !deserves_line => last.repeats += 1,
                _ => lines.push(Difference {
                    severity: finding.change.severity,
                    kind: finding.change.kind,
                    place: finding.place.clone(),
                    request: shorten(&finding.request),
                    change: shorten(&finding.change.text),
                    repeats: 0,
                }),
            }
        }
        differences.extend(lines);
    }
    differences
}

fn merge_gaps(gaps: impl Iterator<Item = Gap>) -> Vec<Gap> {
    let mut places_by_reason = BTreeMap::<String, BTreeSet<String>>::new();
    for Gap { place, reason } in gaps {
        places_by_reason.entry(reason).or_default().insert(place);
    }
    let merge = |(reason, mut places): (String, BTreeSet<String>)| {
        let first = shorten(&places.pop_first()?);
        let place = match places.len() {
            0 => first,
            others => format!("{first} and {others} more"),
        };
        Some(Gap { place, reason })
    };
    places_by_reason.into_iter().filter_map(merge).collect()
}

/// Bounds a text that plugins or users have chosen, and drops its control characters.
pub(super) fn shorten(text: &str) -> String {
    let printable = text.chars().filter(|character| !character.is_control());
    printable.take(MAX_TEXT_CHARS).collect()
}
