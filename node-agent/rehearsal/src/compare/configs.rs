//! Judges a change of configurations. Its differences are what the person has asked for, so only a
//! certain new uncaught error, crash or hang stops it.

use std::collections::BTreeSet;

use kctl_protocol::name::is_bundled;
use kctl_protocol::rehearsal::{DifferenceKind, IntendedEffects, RehearsalReport, Severity};

use super::findings::{Cause, Change, Finding, Findings, Quote};
use super::noise::Noise;
use super::outcome::{End, Outcome};
use super::upgrade::{Case, Round};
use super::{background, errors, examine_runs, has_none_passed, is_cut_short, report, rounds};
use crate::explore::Variant;
use crate::plan::{ClientKind, RehearsalPlan};
use crate::run::{Call, Run};

/// Kong's plugins that do nothing but run the Lua code in their configuration.
const CODE_RUNNERS: [&str; 2] = ["pre-function", "post-function"];

#[derive(Clone, Debug)]
pub struct ChangeVerdict {
    pub report: RehearsalReport,
    /// As [`super::RehearsalVerdict::suspects`].
    pub suspects: BTreeSet<usize>,
    /// As [`super::RehearsalVerdict::needs_confirmation`].
    pub needs_confirmation: bool,
}

/// Judges all changed configurations of `plan`. A failure counts if every run in `new` shows it.
pub fn compare_change(
    plan: &RehearsalPlan,
    intended: IntendedEffects,
    former: &[Run],
    new: &[Run],
) -> ChangeVerdict {
    let mut noise = Noise::find(plan, former);
    noise.learn_from_processes(new);
    let plugins = Vec::from_iter(plan.coverage.keys());
    let mut findings = Findings::default();
    for plugin in &plugins {
        findings.extend(examine_runs(plugin, intended, plan, &noise, former, new));
    }
    background::compare_other_plugins(plan, former, new, &mut findings);
    drop_consequences(plan, &mut findings.differences);
    let suspects = findings.list_suspects(plan);
    let needs_confirmation = findings.needs_confirmation(plan);
    let report = RehearsalReport {
        is_cut_short: is_cut_short(former, new),
        none_passed: has_none_passed(plan, &plugins, former, new),
        ..report::condense(findings, plan, &plugins)
    };
    ChangeVerdict {
        report,
        suspects,
        needs_confirmation,
    }
}

/// The counts and gaps of a plan without requests.
pub fn report_unrun_change(plan: &RehearsalPlan) -> RehearsalReport {
    compare_change(plan, IntendedEffects::default(), &[], &[]).report
}

/// Once a route's ordinary requests end differently, most of its variants differ too. Keeps only
/// the variants that now fail, hang or get past a denial.
fn drop_consequences(plan: &RehearsalPlan, findings: &mut Vec<Finding>) {
    let changed_places: BTreeSet<String> = findings
        .iter()
        .filter(|finding| !finding.is_of_variant(plan))
        .filter(|finding| !matches!(finding.change.cause, Cause::Note(..)))
        .map(|finding| finding.place.clone())
        .collect();
    findings.retain(|finding| {
        let is_consequence = finding.is_of_variant(plan) && changed_places.contains(&finding.place);
        !is_consequence || finding.change.is_alarming()
    });
}

/// Adapts a change of outcome, as an upgrade would report it, to a change of configurations.
pub(super) fn reconsider(case: &Case<'_>, round: Round<'_>, change: &mut Change) {
    let former = case.outcome_of(round.former);
    let new = case.outcome_of(round.new);
    if change.kind == DifferenceKind::Error && is_deliberate(case, round) {
        change.kind = DifferenceKind::Status;
        change.text = rounds::describe_change(former, new);
        change.quote = None;
    }
    if change.kind == DifferenceKind::Opened && has_migrated_credential(case) {
        // A valid credential opens nothing. The warning belongs to the clients that are locked out.
        change.kind = DifferenceKind::Status;
        change.severity = Severity::Note;
    }
    if !change.is_fault() {
        // The line names all its routes, so both statuses must hold for each.
        change.cause = Cause::Replaced(former.generalize(), new.generalize());
    }
    // A failure stays only if the new values are to blame, as when they name an absent consumer.
    let lacks_consumer = change.is_fault() && round.new.find_absent_consumer().is_some();
    if !lacks_consumer && !may_stop(case, change, new) {
        change.demote_failure();
    }
}

fn has_migrated_credential(case: &Case<'_>) -> bool {
    let mut credentials = case.request.credentials.iter();
    credentials.any(|credential| credential.holder == ClientKind::Migrated)
}

/// Whether a plugin has chosen the new 5xx, as `request-termination` does.
fn is_deliberate(case: &Case<'_>, round: Round<'_>) -> bool {
    let former_error = case.find_error(round.former).map(errors::locate);
    let new_error = case.find_error(round.new).map(errors::locate);
    round.new.status().is_some()
        && round.new.find_absent_consumer().is_none()
        && (new_error.is_none() || new_error == former_error)
}

/// Whether `change` is an error, a crash or a hang that the new values have caused.
fn may_stop(case: &Case<'_>, change: &Change, new: Outcome) -> bool {
    if change.is_fault() && matches!(new.end, End::Crashed | End::TimedOut) {
        // The record of the calls may be lost, so the changed plugin gets the blame.
        let plugin = case.upgrade.plugin;
        let is_in_kong = is_bundled(plugin) && !CODE_RUNNERS.contains(&plugin);
        let is_weakness_of_kong = is_in_kong && case.request.variant.is_some();
        return !is_weakness_of_kong && !is_unusual_for_added_plugin(case, plugin);
    }
    matches!(&change.quote, Some(Quote::Error(call)) if is_due_to_change(case, call))
}

/// False if the error shows a weakness of the code, which other values would not cure.
pub(super) fn is_due_to_change(case: &Case<'_>, call: &Call) -> bool {
    // Kong's timers deliver logs and metrics, which cannot work without the network.
    let is_weakness_of_kong =
        errors::is_in_kong(call) && (case.request.variant.is_some() || call.is_timer);
    !is_weakness_of_kong
        && !is_unusual_for_added_plugin(case, &call.plugin)
        && !case.upgrade.noise.errors.contains_on_route(case, call)
}

/// Whether an odd request met a plugin that is new on its route. A failure then shows a weakness of
/// the plugin's code, and not of the values.
fn is_unusual_for_added_plugin(case: &Case<'_>, plugin: &str) -> bool {
    let variant = case.request.variant.as_ref();
    variant.is_some_and(Variant::has_unusual_form)
        && case.route.is_some_and(|route| route.added.contains(plugin))
}
