//! Compares a replay with its file, as a snapshot test: every difference of the plugins fails,
//! unless the user accepts it.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::{
    Difference, DifferenceKind, IntendedEffects, RehearsalReport, RehearsalTask, Severity,
};
use serde::Serialize;

use super::Recording;
use super::format::Behaviour;
use super::record::{digest_configurations, list_versions};
use super::requests::Restored;
use super::saved_run::{Aligner, ChangedValues};
use crate::run::{LoadedPlugin, Run};

#[derive(Clone, Debug, Default, Serialize)]
pub struct Comparison {
    /// How many requests were compared.
    pub requests: usize,
    /// How many more have a saved result, but were not sent because the run ended early.
    pub unsent: usize,
    /// The most severe first.
    pub differences: Vec<Difference>,
    /// How many differences are beyond the limit of a report.
    pub omitted: u32,
    /// Examples of the values behind `differences`.
    pub values: ChangedValues,
    /// What Kong and its own plugins do differently. It fails nothing.
    pub kong_differences: ChangedValues,
    /// The plugins that have other configurations than when the file was saved.
    pub reconfigured: BTreeSet<String>,
    /// What the requests could not test.
    pub gaps: BTreeSet<String>,
    /// All requests for one of the plugins were denied or failed, at the save and now.
    pub none_passed: bool,
}

impl Comparison {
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
            // A restored request does not know which of its parts are secret. The file shows it.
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

/// `recording` has the runs of the plan in `restored`.
pub fn compare(
    restored: &Restored<'_>,
    recording: &Recording<'_>,
    intended: IntendedEffects,
) -> Comparison {
    let behaviour = restored.behaviour;
    let mut aligner = Aligner::new(behaviour, recording);
    let (former, new) = rebuild_runs(restored, recording, &mut aligner);
    let with_results = behaviour
        .requests()
        .filter(|request| !request.results.is_empty());
    let mut comparison = Comparison {
        requests: new.exchanges.len(),
        unsent: with_results.count() - new.exchanges.len(),
        kong_differences: aligner.by_kong,
        reconfigured: list_reconfigured(behaviour, recording),
        ..Comparison::default()
    };

    let plugins = behaviour.plugins.keys().cloned();
    let tasks = BTreeMap::from_iter(plugins.map(|plugin| (plugin, RehearsalTask::default())));
    let verdict = crate::compare::compare(recording.plan, &tasks, &[former], &[new]);
    for report in verdict.reports.into_values() {
        comparison.add_report(report, intended);
    }
    if !comparison.differences.is_empty() {
        comparison.values = aligner.by_plugins;
    }
    comparison
}

fn rebuild_runs(
    restored: &Restored<'_>,
    recording: &Recording<'_>,
    aligner: &mut Aligner<'_>,
) -> (Run, Run) {
    let mut former = start_run(&restored.behaviour.plugins);
    let mut versions = list_versions(recording);
    versions.retain(|plugin, _| restored.behaviour.plugins.contains_key(plugin));
    let mut new = start_run(&versions);
    new.background.clone_from(&recording.run.background);
    new.background
        .retain(|call| !aligner.is_known_in_background(call));
    [former.background_outputs, new.background_outputs] = aligner.align_background();

    for (position, expected) in restored.expectations.iter().enumerate() {
        let request = &recording.plan.requests[position];
        let results = expected
            .results
            .iter()
            .flat_map(|result| std::iter::repeat_n(result, usize::from(result.repeats) + 1))
            .chain(expected.results.last().into_iter().cycle());
        let sent = std::iter::zip(
            recording.run.exchanges_of(position),
            recording.control.exchanges_of(position),
        );
        for (saved, (exchange, control)) in results.zip(sent) {
            let (mut before, after) = aligner.align(request, saved, exchange, control);
            if before.route_id.is_none() {
                before.route_id.clone_from(&expected.route_id);
            }
            former.exchanges.entry(position).or_default().push(before);
            new.exchanges.entry(position).or_default().push(after);
        }
    }
    (former, new)
}

/// Both runs list the same plugins in the same order, because Kong may change the priorities of its
/// own. A new order counts by its effects.
fn start_run(versions: &BTreeMap<PluginName, String>) -> Run {
    let plugins = versions.iter().map(|(name, version)| LoadedPlugin {
        name: name.to_string(),
        version: version.clone(),
        ..LoadedPlugin::default()
    });
    Run {
        plugins: plugins.collect(),
        ..Run::default()
    }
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

fn rate(kind: DifferenceKind, intended: IntendedEffects) -> Severity {
    let is_intended = match kind {
        DifferenceKind::Opened => intended.open,
        DifferenceKind::Denied => intended.rejections,
        DifferenceKind::Hang | DifferenceKind::Wait => intended.slower,
        _ => false,
    };
    if is_intended || intended.findings {
        Severity::Warning
    } else {
        Severity::Failure
    }
}
