//! Judges the rehearsal of a change of configurations.
//!
//! The rule is that for a release. But the code stays the same, so a fault counts only if the new
//! values have caused it.
//!
//! A variant is one of the plan's ordinary requests with some inputs edited, such as a header.
//! A [`Case`] is a request with its results on both sides, and a [`Round`] is one sending of it.
//! The types are those for upgrades, so `case.upgrade` is the comparison of the configurations.

use std::collections::BTreeSet;

use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::name::is_bundled;
use kctl_protocol::rehearsal::{DifferenceKind, RehearsalReport, Severity};

use super::findings::{Cause, Change, Finding, Findings, Quote};
use super::noise::Noise;
use super::outcome::{End, Outcome};
use super::secrets::Mask;
use super::upgrade::{Case, Round};
use super::{add_limits, background, errors, examine_runs, report};
use crate::explore::Variant;
use crate::plan::{ClientKind, RehearsalPlan};
use crate::run::{Call, Run};

/// Kong's plugins that do nothing but run the Lua code in their configuration.
const CODE_RUNNERS: [&str; 2] = ["pre-function", "post-function"];

#[derive(Clone, Debug)]
pub struct ChangeVerdict {
    pub report: RehearsalReport,
    /// The requests whose differences another run must check, by their position in the plan.
    pub suspects: BTreeSet<usize>,
    /// A second run with the new configurations must show some of these differences too.
    pub needs_confirmation: bool,
}

/// Judges all changed configurations of `plan`. A failure counts if every run in `new` shows it.
pub fn compare_change(
    plan: &RehearsalPlan,
    intended: IntendedEffects,
    former: &[Run],
    new: &[Run],
) -> ChangeVerdict {
    // Noise is what the runs show even without the change, or what varies between equal runs.
    let mut noise = Noise::find(plan, former);
    noise.learn_from_processes(new);
    let plugins = Vec::from_iter(plan.coverage.keys());
    let mut findings = Findings::default();
    for plugin in &plugins {
        findings.extend(examine_runs(plugin, intended, plan, &noise, former, new));
    }
    background::compare_other_plugins(plan, former, new, &mut findings);
    drop_redundant_variants(plan, &mut findings.differences);
    let suspects = findings.list_suspects(plan);
    let needs_confirmation = findings.needs_confirmation(plan);
    let mask = Mask::new(plan, former.iter().chain(new));
    let mut report = report::condense(findings, plan, &plugins, &mask);
    add_limits(&mut report, plan, &plugins, former, new);
    ChangeVerdict {
        report,
        suspects,
        needs_confirmation,
    }
}

/// The report for a plan without requests. It has only counts, and says what was not tested.
pub fn report_unrun_change(plan: &RehearsalPlan) -> RehearsalReport {
    compare_change(plan, IntendedEffects::default(), &[], &[]).report
}

/// Once a route's ordinary requests end differently, most of its variants differ too. Keeps only
/// the variants that now fail, hang or get past a denial.
fn drop_redundant_variants(plan: &RehearsalPlan, findings: &mut Vec<Finding>) {
    // A finding's place is a text such as `route pay`. Mere notes do not end a request differently.
    let differing_places: BTreeSet<String> = findings
        .iter()
        .filter(|finding| !finding.is_of_variant(plan))
        .filter(|finding| !matches!(finding.change.cause, Cause::Note(..)))
        .map(|finding| finding.place.clone())
        .collect();
    findings.retain(|finding| {
        let is_redundant = finding.is_of_variant(plan) && differing_places.contains(&finding.place);
        !is_redundant || finding.change.is_alarming()
    });
}

/// Adapts the rating and the cause of one request's `difference` to a change of configurations.
pub(super) fn reconsider(case: &Case<'_>, round: Round<'_>, difference: &mut Change) {
    let former = case.outcome_of(round.former);
    let new = case.outcome_of(round.new);
    let is_no_longer_denied = difference.kind == DifferenceKind::Opened;
    if is_no_longer_denied && has_migrated_credential(case) {
        // The request has the credential that the new configuration asks for, so it should pass.
        // The requests with the former credential get the warning, if they are now denied.
        difference.kind = DifferenceKind::Status;
        difference.severity = Severity::Note;
    }
    if !difference.is_fault() {
        // The report groups its lines by `cause`, and each line shows the former and the new
        // status. So group by both. `generalize` treats all statuses of the upstream as one.
        difference.cause = Cause::Replaced(former.generalize(), new.generalize());
        return;
    }
    // A failure becomes a warning unless the new values cause it, for example by naming a consumer
    // that Kong lacks.
    let lacks_consumer = round.new.find_absent_consumer().is_some();
    if !lacks_consumer && !is_fault_of_new_values(case, difference, new) {
        difference.demote_failure();
    }
}

/// Whether the request sends its credential the way that only the new configuration accepts.
fn has_migrated_credential(case: &Case<'_>) -> bool {
    let mut credentials = case.request.credentials.iter();
    credentials.any(|credential| credential.holder == ClientKind::Migrated)
}

/// Whether the new values have caused the fault that `difference` describes.
fn is_fault_of_new_values(case: &Case<'_>, difference: &Change, new: Outcome) -> bool {
    if difference.kind == DifferenceKind::ServerError
        || matches!(new.end, End::Crashed | End::TimedOut)
    {
        // No error names the plugin, so blame the changed one.
        let plugin = case.upgrade.plugin;
        let runs_only_kongs_code = is_bundled(plugin) && !CODE_RUNNERS.contains(&plugin);
        // Configured values are not to blame if Kong's own code breaks on an edited request.
        let is_kongs_own_fault = runs_only_kongs_code && case.request.variant.is_some();
        return !is_kongs_own_fault && !is_unusual_for_added_plugin(case, plugin);
    }
    // The report quotes an uncaught error, and the quote has the call of the plugin that threw it.
    matches!(&difference.quote, Some(Quote::Error(call)) if is_due_to_change(case, call))
}

/// Whether the new values have caused the error in `call`. False if the route had it before, or if
/// the code would fail with other values too.
pub(super) fn is_due_to_change(case: &Case<'_>, call: &Call) -> bool {
    // Kong's timers deliver logs and metrics, which cannot work without the network.
    let is_kongs_own_fault =
        errors::is_in_kong(call) && (case.request.variant.is_some() || call.is_timer);
    !is_kongs_own_fault
        && !is_unusual_for_added_plugin(case, &call.plugin)
        && !case.upgrade.noise.errors.contains_on_route(case, call)
}

/// Whether the request is malformed, oversized or the like, and the change adds the plugin to its
/// route. A failure then shows a bug in the plugin's code, and not in the values.
fn is_unusual_for_added_plugin(case: &Case<'_>, plugin: &str) -> bool {
    let variant = case.request.variant.as_ref();
    variant.is_some_and(Variant::has_unusual_form)
        && case.route.is_some_and(|route| route.added.contains(plugin))
}
