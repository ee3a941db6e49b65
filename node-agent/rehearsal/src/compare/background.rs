//! Finds new uncaught errors and other outputs outside of requests: in `init_worker`, `configure`
//! or their timers. Outputs are all that a plugin does besides changing a request and its answer.
//!
//! A run is the record of one temporary Kong, before the change (`former`) or after it (`new`).
//! An [`Upgrade`] has the runs for one plugin, whether its release or its configurations change.
//! The type [`Change`] is one difference between the runs.

use kctl_router::entities::row::list_rows;
use serde_json::Value;

use super::assumptions::{Assumption, Assumptions};
use super::findings::{Change, Findings};
use super::outputs::{self, Side};
use super::upgrade::Upgrade;
use super::{blame, errors, evidence};
use crate::plan::RehearsalPlan;
use crate::run::{Call, Run};

const PLACE: &str = "outside of requests";

pub(super) fn compare(upgrade: &Upgrade<'_>, findings: &mut Findings) {
    let [former, new] = [upgrade.former, upgrade.new].map(|run| Side {
        outputs: &run.background_outputs,
        calls: &run.background,
    });
    for change in outputs::compare(upgrade, &former, &new) {
        findings.add(PLACE.into(), change);
    }
    let thrown = list_errors(upgrade.new, upgrade.plugin);
    let Some(call) = thrown.into_iter().find(|call| is_new(upgrade, call)) else {
        return;
    };
    let mut change = Change::for_background_error(call, list_assumptions(upgrade, call));
    // Kong's own timers deliver logs and metrics, which fails without the network. So such an
    // error is only a warning.
    if upgrade.plan.changes_configs() && call.is_timer && errors::is_in_kong(call) {
        change.demote_failure();
    }
    findings.add(PLACE.into(), change);
}

/// Warns of new errors in the plugins that a change leaves alone. They may use a removed plugin.
pub(super) fn compare_other_plugins(
    plan: &RehearsalPlan,
    former: &[Run],
    new: &[Run],
    findings: &mut Findings,
) {
    let Some((first_former, first_new)) = former.first().zip(new.first()) else {
        return;
    };
    for plugin in &first_former.plugins {
        let name = plugin.name.as_str();
        let has_thrown_before = former.iter().any(|run| !list_errors(run, name).is_empty());
        if plan.changes_plugin(name) || has_thrown_before {
            continue;
        }
        let assumptions = evidence::derive_from_background(first_new, name);
        // Skip a timer that needed something the rehearsal lacks (`needs`), such as the network.
        // It might have failed in the former Kong too, had it fired there.
        let mut thrown = list_errors(first_new, name).into_iter();
        if let Some(call) = thrown.find(|call| !call.is_timer || call.needs.is_empty()) {
            let mut change = Change::for_background_error(call, assumptions);
            change.demote_failure();
            findings.add(PLACE.into(), change);
        }
    }
}

/// Whether the change has caused the error of `call`.
///
/// Normally the former runs must have no error at all, because an error there may have hidden this
/// one. But before a plugin's first configuration, `configure` may have thrown for lack of one. So
/// if the change adds that configuration, only a former error in the same line excuses this one.
fn is_new(upgrade: &Upgrade<'_>, call: &Call) -> bool {
    let plan = upgrade.plan;
    let was_configured = configures(&plan.document, upgrade.plugin);
    let is_first_config = plan.changes_configs() && !was_configured;
    let runs = upgrade.all_former_runs.iter();
    let mut former_errors = runs.flat_map(|run| list_errors(run, upgrade.plugin));
    if is_first_config {
        return former_errors.all(|former| errors::locate(former) != errors::locate(call));
    }
    // `former_errors` lacks those of timers that fired during a request. `noise.errors` has the
    // former release's errors in requests and timers.
    let is_known_timer_error = call.is_timer && upgrade.noise.errors.contains(call);
    !is_known_timer_error && former_errors.next().is_none()
}

/// What the rehearsal lacks that may explain the error. Without any, the error is certain.
fn list_assumptions(upgrade: &Upgrade<'_>, call: &Call) -> Assumptions {
    let mut assumptions = evidence::derive_from_background(upgrade.new, upgrade.plugin);
    if !upgrade.plan.changes_configs() {
        return assumptions;
    }
    if !configures(upgrade.plan.document_of_new_side(), upgrade.plugin) {
        assumptions.insert(Assumption::Unconfigured(upgrade.plugin.to_owned()));
    } else if blame::is_about_configured_value(upgrade.new, call) {
        // The error is about a configured value, so nothing that the rehearsal lacks explains it.
        assumptions.clear();
    }
    assumptions
}

/// Whether a `document`, the declarative file that a run loads, has an entry for `plugin`.
fn configures(document: &Value, plugin: &str) -> bool {
    let mut rows = list_rows(document, "plugins").iter();
    rows.any(|row| row["name"] == plugin)
}

fn list_errors<'a>(run: &'a Run, plugin: &str) -> Vec<&'a Call> {
    run.background
        .iter()
        .filter(|call| call.plugin == plugin && call.error.is_some())
        .collect()
}
