//! Runs the fixes that kctl prints, and checks that it accepts them (C6).
//!
//! There are three: the restore of a drift, the undo that the status offers, and the overwrite that
//! an undo names at a conflict. The status learns of other writers only from an agent's drift
//! report. So its fixes must hold where that report is current, and wherever no other writer has
//! been.

use std::collections::BTreeMap;

use kctl_kong_config::edit::Conflict;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_rollout::configs::{applier_report, list_reports};
use kctl_views::ViewSources;
use rand::RngExt as _;

use super::ConfigStore;
use super::kong::{MINUTES, PIN, Place, SECRET, TIERS, WINDOW};
use super::leader::{ConfigCommand, Plan, Refusal};
use crate::configs::leader::plan_command;
use crate::configs::users::keep_draft;
use crate::control::group;
use crate::invariants::{CheckResult, Violation, require};
use crate::world::World;

/// The chance that a user runs the overwrite for real, and not only as a dry run.
const OVERWRITE_CHANCE: f64 = 0.5;

/// A user reads the status, tries each fix as a dry run, and runs one of them.
pub(super) fn follow_status(world: &mut World) -> CheckResult {
    let is_current = is_drift_report_current(world);
    let mut plans = Vec::new();
    for command in world.members[world.leader].view(world.now, list_fixes) {
        let is_restore = matches!(command, ConfigCommand::Restore(_));
        match plan_command(world, command.clone()) {
            Err(Refusal::Unavailable) => world.count("fix excused: no command can run now"),
            _ if is_restore && !is_current => world.count("fix excused: drift not reported yet"),
            Err(Refusal::Conflicts(conflicts))
                if !conflicts.iter().any(|one| can_know(world, one, is_current)) =>
            {
                world.count("fix excused: drift not reported yet");
            }
            Err(refusal) => return Err(build_violation(&command, &refusal)),
            Ok(plan) if is_restore => {
                require("C6", !plan.changes.is_empty(), || {
                    format!("the status offers {command:?}, which changes nothing")
                })?;
                world.config_store.check_drift_is_foreign(&plan)?;
                world.count("fix checked: restore");
                plans.push(plan);
            }
            Ok(plan) => {
                world.count("fix checked: undo");
                plans.push(plan);
            }
        }
    }
    if plans.is_empty() {
        return Ok(());
    }
    let plan = plans.swap_remove(world.config_rng.random_range(0..plans.len()));
    run_fix(world, plan)
}

/// Repeats an undo that has just stopped at a conflict, with `--overwrite`.
pub(super) fn run_overwrite(world: &mut World, mut command: ConfigCommand) -> CheckResult {
    if let ConfigCommand::Undo { overwrites, .. } | ConfigCommand::UndoNewest { overwrites } =
        &mut command
    {
        *overwrites = true;
    }
    let plan = plan_command(world, command.clone())
        .map_err(|refusal| build_violation(&command, &refusal))?;
    world.count("fix checked: overwrite");
    if world.config_rng.random_bool(OVERWRITE_CHANCE) {
        run_fix(world, plan)?;
    }
    Ok(())
}

fn run_fix(world: &mut World, mut plan: Plan) -> CheckResult {
    plan.is_fix = true;
    keep_draft(world, plan)
}

/// Whether the leader has the applier's report on Kong as it is now.
fn is_drift_report_current(world: &World) -> bool {
    let is_current = world.members[world.leader].view(world.now, |sources| {
        let configs = &sources.state.groups.get(&group())?.configs;
        let report = applier_report(sources.state, sources.fleet, configs)?;
        let (applier, _) = configs.applier.as_ref()?;
        let work = &world.nodes.get(applier)?.agent.process.as_ref()?.configs;
        Some(work.report.as_ref() == Some(report) && work.has_compared(&world.config_store.kong))
    });
    is_current.unwrap_or(false)
}

/// Whether the leader has what it needs to foresee the conflict.
fn can_know(world: &World, conflict: &Conflict, is_report_current: bool) -> bool {
    let place = Place::of_scope(&conflict.plugin, &conflict.scope);
    let translated_field = match conflict.field.as_str() {
        PIN => Some(PIN),
        SECRET => Some(SECRET),
        TIERS => Some(TIERS),
        WINDOW | MINUTES => Some(WINDOW),
        _ => None,
    };
    let laws = &world.config_store.laws;
    let is_overtaken =
        translated_field.is_some_and(|field| laws.overtaken.contains(&(place, field)));
    if is_overtaken || laws.misattributed.contains(&place) {
        return false;
    }
    // Replacing a generated value is no drift.
    let is_reported = is_report_current && conflict.field != SECRET;
    is_reported || !laws.is_disturbed_since(place, 0)
}

/// The fixes of the status that are about configurations.
fn list_fixes(sources: ViewSources<'_>) -> Vec<ConfigCommand> {
    let name = group();
    let Some(record) = sources.state.groups.get(&name) else {
        return Vec::new();
    };
    let mut fixes = Vec::new();
    let reports = list_reports(sources.state, sources.fleet, &name, &record.configs);
    for drift in reports.flat_map(|report| &report.drift) {
        // The arguments of `config set`, such as `key-auth --route pay`.
        if let [plugin, _, route] = &drift.restore[..] {
            fixes.push(ConfigCommand::Restore(Place::find(plugin, route)));
        }
    }
    let history = sources.undo_planner(&name, record, &record.changes);
    for change in &record.changes {
        if change.revisions().next().is_some() && history.is_certain(change, &[]) {
            fixes.push(ConfigCommand::Undo {
                change: change.number,
                overwrites: false,
            });
        }
    }
    fixes
}

fn build_violation(command: &ConfigCommand, refusal: &Refusal) -> Violation {
    let detail = format!("kctl prints {command:?} as a fix, and refuses it: {refusal:?}");
    Violation::new("C6", detail)
}

impl ConfigStore {
    /// Checks that a fix does not fail at its write, unless another writer has come since its plan.
    pub(super) fn check_fix_is_written(
        &self,
        plan: &Plan,
        refused: &BTreeMap<String, Failure>,
    ) -> CheckResult {
        for line in plan.shown.iter().filter(|_| plan.is_fix) {
            let conflict = refused
                .get(&line.id)
                .filter(|why| matches!(why.code, Code::CONFIG_CHANGED | Code::CONFIG_NOT_OURS));
            let is_disturbed = self.laws.is_disturbed_since(line.place, plan.kong_version);
            require("C6", conflict.is_none() || is_disturbed, || {
                format!(
                    "kctl prints {:?} as a fix, and its write fails: {conflict:?}",
                    plan.command
                )
            })?;
        }
        Ok(())
    }
}
