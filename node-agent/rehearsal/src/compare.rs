//! Compares what the former and the new release did with the same requests.
//!
//! Each request is judged in three steps:
//!
//! 1. If a plugin lacked the network or the database, the request is not rehearsed (`needs.rs`).
//! 2. If it has another *outcome*, such as another status, that is the difference (`outcome.rs`).
//! 3. Otherwise its *details* are compared: headers, bodies and the upstream (`details.rs`).
//!
//! The comparison ignores results that vary in the former release (`noise.rs`). One run cannot
//! show all of that, so the caller adds runs if there are [`Verdict::suspects`].

mod details;
mod needs;
mod noise;
mod outcome;
mod report;
mod requests;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::PluginName;
use kctl_shared::rehearsal::{
    DifferenceKind, IntendedEffects, RehearsalReport, RehearsalTask, Severity,
};

use self::noise::Noise;
use self::report::{Change, Findings};
pub use self::secrets::scrub;
use crate::plan::{Origin, Plan, Request};
use crate::run::{Call, Run};

/// Every run begins with so many rounds of all requests. The second one meets a plugin's caches.
/// Further rounds of the former release only show what it leaves to chance.
pub const ROUNDS: usize = 2;

#[derive(Clone, Debug, Default)]
pub struct Verdict {
    pub reports: BTreeMap<PluginName, RehearsalReport>,
    /// The requests with a difference, by their position in the plan.
    pub suspects: BTreeSet<usize>,
}

impl Verdict {
    pub fn has_failures(&self) -> bool {
        self.reports
            .values()
            .any(|report| report.failures().next().is_some())
    }
}

/// Judges the upgrade of each plugin in `tasks`. A failure counts if every run in `new` shows it.
pub fn compare(
    plan: &Plan,
    tasks: &BTreeMap<PluginName, RehearsalTask>,
    former: &[Run],
    new: &[Run],
) -> Verdict {
    let noise = Noise::find(plan, former);
    let mut verdict = Verdict::default();
    for (plugin, task) in tasks {
        let findings_by_run = new.iter().filter_map(|new| {
            let upgrade = Upgrade {
                plugin: plugin.as_str(),
                intended: task.intended,
                plan,
                noise: &noise,
                former: former.first()?,
                former_runs: former,
                new,
            };
            Some(upgrade.examine())
        });
        let findings = findings_by_run
            .reduce(Findings::confirmed_by)
            .unwrap_or_default();

        verdict.suspects.extend(findings.suspects());
        let report = findings.into_report(plan, plugin);
        verdict.reports.insert(plugin.clone(), report);
    }
    verdict
}

/// The upgrade of one plugin, with one run of the new release.
struct Upgrade<'a> {
    plugin: &'a str,
    intended: IntendedEffects,
    plan: &'a Plan,
    noise: &'a Noise,
    /// The first of `former_runs`.
    former: &'a Run,
    former_runs: &'a [Run],
    new: &'a Run,
}

impl Upgrade<'_> {
    fn examine(&self) -> Findings {
        let mut findings = Findings::default();
        self.compare_background(&mut findings);
        self.compare_requests(&mut findings);
        self.compare_order(&mut findings);
        findings
    }

    /// The plugin's requests, with their positions in the plan.
    fn requests(&self) -> impl Iterator<Item = (usize, &Request)> {
        let requests = self.plan.requests.iter().enumerate();
        requests.filter(|(_, request)| request.plugin.as_str() == self.plugin)
    }

    /// Finds a new error in `init_worker`, `configure` or their timers.
    fn compare_background(&self, findings: &mut Findings) {
        let has_thrown = |call: &Call| call.plugin == self.plugin && call.error.is_some();
        let is_known = self
            .former_runs
            .iter()
            .any(|run| run.background.iter().any(has_thrown));
        if is_known || needs::find_in_background(self.new, self.plugin).is_some() {
            return;
        }
        if let Some(call) = self.new.background.iter().find(|call| has_thrown(call)) {
            let text = secrets::describe_error(self.plan, call);
            let change = Change::new(Severity::Failure, DifferenceKind::Error, text);
            findings.add("outside of requests".into(), change);
        }
    }

    /// Finds the plugins of each route that the plugin has passed in Kong's order.
    fn compare_order(&self, findings: &mut Findings) {
        if self.former.plugins.is_empty() || self.new.plugins.is_empty() {
            // A worker hung before it could tell.
            return;
        }
        let before = self.earlier_plugins(self.former);
        let now = self.earlier_plugins(self.new);
        let route_ids: BTreeSet<_> = self
            .requests()
            .filter_map(|(_, request)| match &request.origin {
                Origin::Generated(sample) => Some(&sample.route_id),
                Origin::Probe => None,
            })
            .collect();

        for route in route_ids.iter().filter_map(|id| self.plan.routes.get(*id)) {
            for (position, passed) in [("before", &before - &now), ("after", &now - &before)] {
                let names = Vec::from_iter(&passed & &route.plugins).join(", ");
                if !names.is_empty() {
                    let text = format!("{} now runs {position} {names}", self.plugin);
                    let change = Change::new(Severity::Note, DifferenceKind::Order, text);
                    findings.add(format!("route {}", route.label), change);
                }
            }
        }
    }

    fn earlier_plugins(&self, run: &Run) -> BTreeSet<String> {
        let names = run.plugins.iter().map(|plugin| plugin.name.clone());
        names.take_while(|name| name != self.plugin).collect()
    }
}

#[cfg(test)]
mod tests;
