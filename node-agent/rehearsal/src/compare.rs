//! Compares what the former and the new release of a plugin did with the same requests. A *run*
//! is the record of what one temporary Kong, with one of the releases, did with all of them.
//!
//! | Step | Module |
//! |---|---|
//! | Find the results that vary even with the former release | `noise` |
//! | Look for new errors outside of requests | `background` |
//! | Compare each request | `requests`, `rounds`, `messages`, `outputs`, `gaps` |
//! | Find whether fake services or missing data may be the cause | `evidence`, `history`, `blame` |
//! | Decide whether the difference is harm | `severity` |
//! | Compare the order in which Kong calls the plugins | `order` |
//! | Count the changed lines that ran | `lines` |
//! | Condense the findings | `causes`, `report` |
//!
//! `configs` takes the same steps for a change of configurations. The two "releases" are then the
//! gateway before and after it. `single_run` lists the errors of one run.
//!
//! One run of each release cannot tell a difference from chance. So the caller adds runs if there
//! are [`RehearsalVerdict::suspects`], and compares again.

mod assumptions;
mod background;
mod blame;
mod causes;
mod configs;
mod errors;
mod evidence;
mod findings;
mod gaps;
mod history;
mod lines;
mod messages;
mod noise;
mod order;
mod outcome;
mod outputs;
mod report;
mod requests;
mod rounds;
mod secrets;
mod severity;
mod single_run;
mod typos;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::{RehearsalReport, RehearsalTask};

pub use self::configs::{ChangeVerdict, compare_change, report_unrun_change};
use self::findings::Findings;
pub use self::lines::{find_changed_lines, list_lines_that_ran};
use self::noise::Noise;
use self::secrets::Mask;
pub use self::secrets::add_documents;
pub use self::single_run::find_errors;
use self::upgrade::Upgrade;
use crate::plan::RehearsalPlan;
use crate::run::{EarlyEnd, Exchange, Run};

/// A *round* sends every request of the planner once. This many rounds are compared: the first
/// finds a plugin's caches empty, and the second finds them filled.
///
/// Further rounds only serve to find the results that vary by chance, the noise.
pub const ROUNDS: usize = 2;

#[derive(Clone, Debug, Default)]
pub struct RehearsalVerdict {
    pub reports: BTreeMap<PluginName, RehearsalReport>,
    /// The requests whose differences another run must check, by their position in the plan.
    pub suspects: BTreeSet<usize>,
    /// A second run of the new release must show some of these differences too.
    pub needs_confirmation: bool,
}

/// Judges the upgrade of each plugin in `tasks`. A failure counts if every run in `new` shows it.
pub fn compare(
    plan: &RehearsalPlan,
    tasks: &BTreeMap<PluginName, RehearsalTask>,
    former: &[Run],
    new: &[Run],
) -> RehearsalVerdict {
    let noise = Noise::find(plan, former);
    let mask = Mask::new(plan, former.iter().chain(new));
    let mut verdict = RehearsalVerdict::default();
    for (plugin, task) in tasks {
        let findings = examine_runs(plugin, task.intended, plan, &noise, former, new);
        verdict.suspects.extend(findings.list_suspects(plan));
        verdict.needs_confirmation |= findings.needs_confirmation(plan);
        let mut report = report::condense(findings, plan, &[plugin], &mask);
        if let Some((former, new)) = former.first().zip(new.first()) {
            report.changed_lines = lines::measure(former, new, plugin.as_str());
        }
        // Code that did not run may send other requests.
        let mut lines = report.changed_lines.iter();
        report.spares_upstreams &= lines.any(|lines| lines.ran == lines.total);
        add_limits(&mut report, plan, &[plugin], former, new);
        verdict.reports.insert(plugin.clone(), report);
    }
    verdict
}

/// Notes what keeps the report on these `plugins` from being complete.
fn add_limits(
    report: &mut RehearsalReport,
    plan: &RehearsalPlan,
    plugins: &[&PluginName],
    former: &[Run],
    new: &[Run],
) {
    report.none_passed = has_none_passed(plan, plugins, former, new);
    let mut runs = former.iter().chain(new);
    report.is_cut_short = runs.any(|run| run.early_end == Some(EarlyEnd::TimeLimit));
    let has_tested_all = report.rehearsed >= report.configurations.max(1);
    report.spares_upstreams &= has_tested_all && !report.none_passed && !report.is_cut_short;
}

/// Whether requests for the plugins were sent, and both sides denied or failed them all. `OPTIONS`
/// does not count, because many plugins let a browser's preflight pass unchecked.
fn has_none_passed(
    plan: &RehearsalPlan,
    plugins: &[&PluginName],
    former: &[Run],
    new: &[Run],
) -> bool {
    let runs = former.iter().chain(new);
    let by_request = runs.flat_map(|run| &run.exchanges).filter(|(position, _)| {
        let request = &plan.requests[**position];
        plugins.contains(&&request.plugin) && request.head.method != "OPTIONS"
    });
    let mut exchanges = by_request.flat_map(|(_, exchanges)| exchanges).peekable();
    // If another plugin answered, judge the repeat of the request without that plugin.
    exchanges.peek().is_some() && !exchanges.map(Exchange::bypass_or_self).any(has_passed)
}

/// Whether the request got past the plugins. If a plugin answered it, the status must be a success.
/// If none did, a matched route is enough, because a route may lack an upstream.
fn has_passed(exchange: &Exchange) -> bool {
    match exchange.answered_by() {
        Some(_) => exchange.status().is_some_and(|status| status < 300),
        None => exchange.route_id.is_some(),
    }
}

/// Compares each run of the new release with the first run of the former one.
///
/// The result has the findings of the first new run. A failure among them becomes a warning unless
/// the other new runs confirm it.
fn examine_runs(
    plugin: &PluginName,
    intended: IntendedEffects,
    plan: &RehearsalPlan,
    noise: &Noise,
    former_runs: &[Run],
    new_runs: &[Run],
) -> Findings {
    let Some(former) = former_runs.first() else {
        return Findings::default();
    };
    let findings_by_run = new_runs.iter().map(|new| {
        examine(&Upgrade {
            plugin: plugin.as_str(),
            intended,
            plan,
            noise,
            former,
            all_former_runs: former_runs,
            new,
        })
    });
    let mut findings = findings_by_run
        .reduce(|findings, other| findings.confirm(other, plan))
        .unwrap_or_default();
    let user_accepts_all_findings = intended.findings;
    if user_accepts_all_findings {
        findings.accept_failures();
    }
    // On a route with a failure, omit what the failure mostly causes: requests that could not be
    // tested (gaps), and differences in logs and calls (outputs).
    findings.drop_gaps_beside_failures(plan);
    findings.drop_outputs_beside_failures();
    findings
}

fn examine(upgrade: &Upgrade<'_>) -> Findings {
    let mut findings = Findings::default();
    background::compare(upgrade, &mut findings);
    requests::compare(upgrade, &mut findings);
    order::compare(upgrade, &mut findings);
    findings
}

#[cfg(test)]
mod tests;
