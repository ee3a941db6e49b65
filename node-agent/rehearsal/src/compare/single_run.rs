//! Finds the faults in one run, which has no former run to compare with.

use std::collections::BTreeSet;

use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::rehearsal::{Difference, DifferenceKind};

use super::evidence::Aspect;
use super::findings::{Change, Findings};
use super::history::History;
use super::noise::Noise;
use super::outcome::End;
use super::secrets::Mask;
use super::upgrade::{Case, Upgrade};
use super::{causes, rounds};
use crate::plan::RehearsalPlan;
use crate::run::Run;

/// The uncaught errors, crashes and hangs that only edited requests (variants) show, one for each
/// cause. They are warnings if they may depend on an invented part of the rehearsal, and otherwise
/// failures.
pub fn find_errors(plan: &RehearsalPlan, run: &Run) -> Vec<Difference> {
    let noise = Noise::default();
    let mut findings = Findings::default();
    for plugin in BTreeSet::from_iter(plan.requests.iter().map(|request| &request.plugin)) {
        // The run stands for both sides, so that the code for upgrades can judge it.
        let upgrade = Upgrade {
            plugin: plugin.as_str(),
            intended: IntendedEffects::default(),
            plan,
            noise: &noise,
            former: run,
            all_former_runs: &[],
            new: run,
        };
        examine(&upgrade, &mut findings);
    }
    // Drop every cause that an unedited (base) request shows too.
    let mut faults = findings.differences;
    let causes_of_bases: BTreeSet<_> = faults
        .iter()
        .filter(|fault| !fault.is_of_variant(plan))
        .map(|fault| fault.change.cause.clone())
        .collect();
    faults.retain(|fault| !causes_of_bases.contains(&fault.change.cause));
    let groups = causes::group(plan, faults);
    let mask = Mask::new(plan, [run]);
    groups
        .iter()
        .map(|group| group.write_line(plan, &mask))
        .collect()
}

/// Adds the faults of each request. If another plugin answered a request first, the run may have
/// sent it again without that plugin; this retry is examined too.
fn examine(upgrade: &Upgrade<'_>, findings: &mut Findings) {
    let mut history = History::default();
    for (position, request) in upgrade.requests() {
        let as_sent = Case::new(upgrade, position, request);
        let retry = as_sent.bypass();
        for case in std::iter::once(&as_sent).chain(&retry) {
            for fault in list_faults(case, &mut history) {
                findings.add_for_request(case, fault);
            }
        }
    }
}

/// The errors, crashes and hangs of one request (`case`), which has a round for each time that it
/// was sent. `history` tracks which invented answers the plugin may have cached before.
fn list_faults(case: &Case<'_>, history: &mut History) -> Vec<Change> {
    history.record(case);
    let mut faults = Vec::new();
    for &round in &case.rounds {
        let aspect = case.find_aspect(round.new);
        let assumptions = history.assume(case, round, aspect);
        let outcome = case.outcome_of(round.new);
        if outcome.has_thrown || outcome.is_breakdown() {
            let kind = match (aspect, outcome.end) {
                (Aspect::Answer, End::TimedOut) => DifferenceKind::Hang,
                _ => DifferenceKind::Error,
            };
            faults.push(Change {
                text: outcome.to_string(),
                ..rounds::build_change(case, round, kind, assumptions, history)
            });
        }
        faults.extend(rounds::find_timer_error(case, round, history));
    }
    faults
}
