//! Compares a new run with a file of `plugin try --save`, as a snapshot test: every difference of
//! the plugins fails, unless the user accepts it.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::rehearsal::{
    Difference, DifferenceKind, RehearsalReport, RehearsalTask, Severity,
};
use serde::Serialize;

use super::Recording;
use super::format::Behaviour;
use super::record::digest_configurations;
use super::requests::Restored;
use super::saved_run::{ChangedValues, RunReader};

#[derive(Clone, Debug, Default, Serialize)]
pub struct BehaviourComparison {
    /// How many requests were compared.
    pub requests: usize,
    /// How many more requests have a saved result, but were not sent because the run ended early.
    pub unsent: usize,
    /// The most severe first.
    pub differences: Vec<Difference>,
    /// How many differences are beyond the limit of a report.
    pub omitted: u32,
    /// Examples of the values behind `differences`.
    pub values: ChangedValues,
    /// Differences that Kong and its own plugins cause. They never fail the comparison.
    pub kong_differences: ChangedValues,
    /// The plugins that have other configurations than when the file was saved.
    pub reconfigured: BTreeSet<String>,
    /// What the requests could not test.
    pub gaps: BTreeSet<String>,
    /// All requests for one of the plugins were denied or failed, at the save and now.
    pub none_passed: bool,
}

impl BehaviourComparison {
    pub fn find_failure(&self) -> Option<&Difference> {
        self.differences
            .iter()
            .find(|difference| difference.severity == Severity::Failure)
    }

    fn add_report(&mut self, report: RehearsalReport, intended: IntendedEffects) {
        self.omitted += report.omitted;
        self.none_passed |= report.none_passed;
        self.gaps
            .extend(report.gaps.iter().map(ToString::to_string));
        for mut difference in report.differences {
            difference.severity = rate(difference.kind, intended);
            // The curl command could show secrets, because a restored request does not know which
            // of its parts are secret. The file shows the request.
            difference.command.clear();
            // Plugins that share a route report the same difference.
            if !self.differences.contains(&difference) {
                self.differences.push(difference);
            }
        }
        self.differences
            .sort_by_key(|difference| (difference.severity, difference.kind));
    }
}

/// Compares the results in the file with new ones. `restored` has the file's requests and saved
/// results, and `recording` has what Kong did with those requests now.
pub fn compare(
    restored: &Restored<'_>,
    recording: &Recording<'_>,
    intended: IntendedEffects,
) -> BehaviourComparison {
    let behaviour = restored.behaviour;
    let mut reader = RunReader::new(behaviour, recording);
    let [former, new] = reader.read_runs(&restored.expectations);
    let with_results = behaviour
        .requests()
        .filter(|request| !request.results.is_empty());
    let mut comparison = BehaviourComparison {
        requests: new.exchanges.len(),
        unsent: with_results.count() - new.exchanges.len(),
        kong_differences: reader.by_kong,
        reconfigured: list_reconfigured(behaviour, recording),
        ..BehaviourComparison::default()
    };

    // Compare the two runs like an upgrade, with the saved run as the former release.
    let plugins = behaviour.plugins.keys().cloned();
    let tasks = BTreeMap::from_iter(plugins.map(|plugin| (plugin, RehearsalTask::default())));
    let verdict = crate::compare::compare(recording.plan, &tasks, &[former], &[new]);
    for report in verdict.reports.into_values() {
        comparison.add_report(report, intended);
    }
    if !comparison.differences.is_empty() {
        comparison.values = reader.by_plugins;
    }
    comparison
}

fn list_reconfigured(behaviour: &Behaviour, recording: &Recording<'_>) -> BTreeSet<String> {
    let saved = &behaviour.configurations;
    let present = digest_configurations(recording);
    let plugins = saved.keys().chain(present.keys());
    plugins
        .filter(|plugin| saved.get(*plugin) != present.get(*plugin))
        .cloned()
        .collect()
}

/// A difference is only a warning if `--accept` names its kind, or all findings.
fn rate(kind: DifferenceKind, intended: IntendedEffects) -> Severity {
    if kind.stops(intended) {
        Severity::Failure
    } else {
        Severity::Warning
    }
}
