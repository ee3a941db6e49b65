//! Plans the undo of a whole change, in the order of [`order_steps`].
//!
//! A running operation is aborted first. It may succeed before the abort arrives, so it also gets
//! the step that takes it back. After an abort, that step has nothing to do.
//!
//! [`UndoPlanner`] judges each effect: what one operation or one revision of configurations did to
//! one plugin. Whether a configuration conflicts depends on its values, which only the dry run of
//! its step compares with Kong.

mod releases;
mod return_to;
mod way_back;

use std::collections::BTreeSet;

use kctl_protocol::change::{ChangeKind, ChangeStepKind};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_rollout::undo::order::order_steps;
use kctl_rollout::undo::{UndoObstacle, UndoPlanner, UndoVerdict};
use kctl_state::state::changes::effects::{ChangePart, PartEffect};
use kctl_state::state::changes::{self, ChangeRecord, ChangeStep};
use kctl_state::state::configs::ConfigRevision;
use kctl_state::state::model::Group;
use kctl_state::state::operation::{Operation, RequestKey};
use kctl_state::state::rejections::unknown_group;
use kctl_views::ViewSources;

pub use self::way_back::request_way_back;
use super::ChangePlan;
use super::rescue::list_suspects;
use crate::{max_watch, request};

/// The value of `UndoChangeRequest::id` for the newest change.
const NEWEST: u32 = 0;
/// The value of `UndoChangeRequest::to` for the undo of a single change.
const NO_TARGET: u32 = 0;

/// For a retry, and while the same undo runs, the plan has no steps. The caller then finds the
/// earlier change with [`changes::find_repeated`].
pub fn plan_undo(
    sources: ViewSources<'_>,
    request: &v1::UndoChangeRequest,
) -> Result<ChangePlan, Fault> {
    let state = sources.state;
    let name = request::parse_group(&request.group)?;
    max_watch::validate(read_policy(request).max_watch_ms)?;
    if request.id != NEWEST && request.to != NO_TARGET {
        let message = "an undo has either `id` or `to`";
        return Err(Fault::new(Code::INVALID_REQUEST, message).hint("leave one of them out"));
    }
    let key = build_key(state.groups.get(&name), request)?;
    let change = ChangeRecord::new(
        ChangeKind::Undo,
        key,
        request::parse_reason(&request.reason)?,
    );
    let mut plan = ChangePlan::new(name.clone(), change);
    if changes::find_repeated(state, &name, &plan.change)?.is_some() {
        return Ok(plan);
    }

    let group = state
        .groups
        .get(&name)
        .ok_or_else(|| unknown_group(&name))?;
    let Some(undone) = find_undone(&name, group, request)? else {
        releases::add_returns_of_forgotten(&mut plan, state, group, request)?;
        return Ok(plan);
    };
    let plugins = BTreeSet::from_iter(&request.plugins);
    // The intent says what the undo is to achieve, and so is equal for another request id too.
    let intent = match request.to {
        NO_TARGET => format!("undo {} {plugins:?}", undone.number),
        target => format!("undo to {target} {plugins:?}"),
    };
    let is_running = changes::find_running(state, group, &intent).is_some();
    plan.change.intent = Some(intent);
    if is_running {
        return Ok(plan);
    }

    let planner = Planner {
        sources,
        request,
        name: &name,
        group,
        undone,
        history: sources.undo_planner(&name, group, &group.changes),
    };
    match request.to {
        NO_TARGET => planner.fill(&mut plan)?,
        target => planner.fill_return_to(&mut plan, target)?,
    }
    Ok(plan)
}

fn read_policy(request: &v1::UndoChangeRequest) -> v1::RolloutPolicy {
    let mut policy = request.policy.clone().unwrap_or_default();
    policy.max_watch_ms = policy.max_watch_ms.or(request.max_watch_ms);
    policy
}

/// Builds the key by which a retry is recognized. `kctl undo` first sends a dry run for [`NEWEST`],
/// asks its user, and then sends that change's number. Both requests get the same key, so that a
/// repeat of the whole command is a retry.
fn build_key(group: Option<&Group>, request: &v1::UndoChangeRequest) -> Result<RequestKey, Fault> {
    let id = request::parse_request_id(&request.request_id)?;
    // Clear the flags that may differ between the dry run and the real request.
    let mut normalized = v1::UndoChangeRequest {
        dry_run: false,
        spare_foreign_configs: false,
        ..request.clone()
    };
    if request.id == NEWEST
        && request.to == NO_TARGET
        && let Some(Group { changes, .. }) = group
    {
        let undone = match changes.iter().find(|change| change.request.id == id) {
            Some(first_try) => first_try.undoes,
            None => find_newest(changes, &request.plugins).map(|newest| newest.number),
        };
        normalized.id = undone.unwrap_or(NEWEST);
    }
    Ok(RequestKey {
        id,
        body: request::body_hash(&normalized),
    })
}

/// Finds the change to take back; with `to`, the first of them. `None` if the request only names
/// plugins, and no kept change has touched them.
fn find_undone<'a>(
    name: &GroupName,
    group: &'a Group,
    request: &v1::UndoChangeRequest,
) -> Result<Option<&'a ChangeRecord>, Fault> {
    let find = |id| group.change(id).ok_or_else(|| changes::not_found(name, id));
    let nothing_to_undo = |message: String| {
        Fault::new(Code::NOTHING_TO_UNDO, message)
            .hint(SuggestedCommand::new("history").group(name))
    };
    if request.id != NEWEST {
        return find(request.id).map(Some);
    }
    if request.to != NO_TARGET {
        let target = find(request.to)?.number;
        return match group.changes.iter().find(|change| change.number > target) {
            None => Err(nothing_to_undo(format!("change {target} is the newest"))),
            next => Ok(next),
        };
    }
    match find_newest(&group.changes, &request.plugins) {
        None if request.plugins.is_empty() => {
            Err(nothing_to_undo(format!("group {name} has no changes")))
        }
        newest => Ok(newest),
    }
}

/// The newest change that has touched one of `plugins`; without any, the newest of all.
///
/// Skips automatic repairs, in which an agent has restored kctl's values in Kong. They have no
/// undo, and must not hide the user's last command.
fn find_newest<'a>(changes: &'a [ChangeRecord], plugins: &[String]) -> Option<&'a ChangeRecord> {
    changes
        .iter()
        .filter(|change| !change.is_automatic_repair())
        .rfind(|change| plugins.is_empty() || plugins.iter().any(|name| change.touches(name)))
}

struct Planner<'a> {
    sources: ViewSources<'a>,
    request: &'a v1::UndoChangeRequest,
    name: &'a GroupName,
    group: &'a Group,
    undone: &'a ChangeRecord,
    history: UndoPlanner<'a>,
}

impl<'a> Planner<'a> {
    fn fill(&self, plan: &mut ChangePlan) -> Result<(), Fault> {
        let effects = self.select_effects()?;
        self.ensure_no_return_to_harm(&effects)?;
        self.add_abort(plan, &effects);
        self.find_suspects(plan, &effects);
        for step_effects in &order_steps(self.sources.state, &effects, &plan.change.suspects) {
            // A step has either one revision of configurations, or only operations.
            match step_effects[0].part {
                ChangePart::Configs(revision) => self.add_revert(plan, revision, step_effects)?,
                ChangePart::Release(_) => self.add_returns_and_removals(plan, step_effects)?,
            }
        }
        if plan.change.steps.is_empty() {
            return Err(self.explain_nothing_to_undo());
        }

        plan.change.undoes = Some(self.undone.number);
        plan.undone_parts = self.undone.count_parts();
        self.note_consequences(plan, &effects);
        Ok(())
    }

    /// The suspects are the plugins that may be harming clients. An undo that has any is a rescue,
    /// which fewer checks may delay.
    fn find_suspects(&self, plan: &mut ChangePlan, effects: &[PartEffect<'_>]) {
        plan.change.suspects = list_suspects(self.sources, self.name, effects);
        plan.change.is_rescue = !plan.change.suspects.is_empty();
    }

    /// Records what follows from taking `effects` back: a need for consent, and advice.
    fn note_consequences(&self, plan: &mut ChangePlan, effects: &[PartEffect<'_>]) {
        let removes_plugin = plan.requests.iter().any(|step| !step.removals.is_empty());
        // With this flag, a removal fails rather than delete other tools' configurations without
        // the user's consent. A rescue must not wait for that consent.
        plan.spares_foreign_configs =
            self.request.spare_foreign_configs && removes_plugin && !plan.change.is_rescue;

        // The files of an `apply` still have the change, so the next run of a pipeline would repeat
        // it.
        let applies: BTreeSet<_> = effects
            .iter()
            .map(|effect| effect.change)
            .chain(plan.change.undoes.map(|_| self.undone))
            .filter(|change| change.kind == ChangeKind::Apply)
            .map(|change| change.number)
            .collect();
        for number in applies {
            let advice = format!("revert the commit of change {number} too, or apply repeats it");
            plan.warnings.push(advice);
        }
    }

    fn is_selected(&self, plugin: &str) -> bool {
        let wanted = &self.request.plugins;
        wanted.is_empty() || wanted.iter().any(|name| name == plugin)
    }

    /// The effects to take back, newest first.
    fn select_effects(&self) -> Result<Vec<PartEffect<'a>>, Fault> {
        let number = self.undone.number;
        for plugin in &self.request.plugins {
            if !self.undone.touches(plugin) {
                let message = format!("change {number} did not touch {plugin:?}");
                return Err(Fault::new(Code::NOTHING_TO_UNDO, message)
                    .hint(self.suggest("history", number)));
            }
        }
        let mut effects: Vec<_> = self.history.list_effects(number).copied().collect();
        effects.retain(|effect| self.is_selected(effect.plugin));
        Ok(effects)
    }

    /// Rejects the undo of a change that has ended harm to clients. Every rescue counts as one.
    fn ensure_no_return_to_harm(&self, effects: &[PartEffect<'_>]) -> Result<(), Fault> {
        let has_ended_harm = effects.iter().any(|effect| {
            matches!(
                self.history.judge(effect),
                UndoVerdict::Refused(UndoObstacle::ReturnsToHarm)
            )
        });
        if !has_ended_harm && !self.undone.is_rescue {
            return Ok(());
        }
        let message = format!(
            "change {} ended harm to clients, which its undo would bring back",
            self.undone.number
        );
        let hint = format!(
            "to find another change: {}",
            SuggestedCommand::new("history").group(self.name)
        );
        Err(Fault::new(Code::UNDO_RETURNS_TO_HARM, message).hint(hint))
    }

    /// Adds a step that stops the undone change, if it has running operations or steps to start.
    fn add_abort(&self, plan: &mut ChangePlan, effects: &[PartEffect<'_>]) {
        let plugins: BTreeSet<_> = list_operations(effects)
            .filter(|operation| !operation.phase.has_ended())
            .map(|operation| operation.plugin.to_string())
            .collect();
        if !plugins.is_empty() || self.undone.requests.is_some() {
            let task = format!("abort change {}", self.undone.number);
            let step = ChangeStep {
                task,
                plugins,
                ..ChangeStep::new(ChangeStepKind::Abort)
            };
            plan.add_step(step, v1::ChangeStepRequest::default());
            if !self.request.plugins.is_empty() {
                plan.warnings.push(format!(
                    "change {} stops as a whole, and plugins that roll out together also roll back together",
                    self.undone.number
                ));
            }
        }
    }

    /// Adds a step that takes the configurations of `revision` back.
    fn add_revert(
        &self,
        plan: &mut ChangePlan,
        revision: &ConfigRevision,
        effects: &[PartEffect<'_>],
    ) -> Result<(), Fault> {
        let mut plugins = BTreeSet::new();
        for effect in effects {
            let plugin = effect.plugin;
            // An earlier step of this undo may bring a removed plugin back.
            let mut earlier_undos = plan.requests.iter().flat_map(|step| &step.undos);
            let is_reinstalled = earlier_undos.any(|undo| undo.plugin == plugin);
            match self.history.judge(effect) {
                UndoVerdict::Nothing => {}
                UndoVerdict::PluginRemoved if !is_reinstalled => {
                    let warning =
                        format!("{plugin} was removed since, so its configurations are left out");
                    plan.warnings.push(warning);
                }
                // `ensure_no_return_to_harm` has passed, so the obstacle is a forgotten revision.
                UndoVerdict::Refused(_) => return Err(self.explain_forgotten("the configurations")),
                // Restore all others. The step's dry run finds conflicts with Kong's values.
                _ => drop(plugins.insert(plugin.to_owned())),
            }
        }
        if plugins.is_empty() {
            return Ok(());
        }

        let step = ChangeStep::of_revert(Some(revision.number), plugins);
        plan.add_step(step, self.build_config_step(None));
        Ok(())
    }

    fn build_config_step(&self, to_revision: Option<u32>) -> v1::ChangeStepRequest {
        let policy = read_policy(self.request);
        v1::ChangeStepRequest {
            configs: Some(v1::ConfigStepRequest {
                no_traffic_check: policy.no_traffic_check,
                accept: policy.accept.clone(),
                max_watch_ms: policy.max_watch_ms,
                overwrite: self.request.overwrite,
                to_revision,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn explain_nothing_to_undo(&self) -> Fault {
        let number = self.undone.number;
        let view = self.sources.change(self.name, number).unwrap_or_default();
        let mut effects = self.history.list_effects(number);
        let has_only_adopted = effects.any(PartEffect::only_adopts);
        let failure = view.error.iter().find(|error| error.code != Code::ABORTED);
        let message = if let Some(undo) = view.undone_by.last() {
            format!("change {undo} has undone change {number} already")
        } else if let Some(v1::ErrorView { code, .. }) = failure {
            format!("change {number} failed with {code}, and nothing of it is in effect")
        } else if self.undone.is_automatic_repair() {
            format!(
                "change {number} is a repair, and kctl has not kept the values that it replaced"
            )
        } else if has_only_adopted {
            format!("change {number} has only adopted configurations, which changed no value")
        } else {
            format!("nothing of change {number} is in effect")
        };
        let fault = Fault::new(Code::NOTHING_TO_UNDO, message);
        // The selected change is itself an undo, and has failed. The user has probably run
        // `kctl undo` again to retry it, so suggest the command that does.
        if let Some(target) = self.undone.undoes
            && view.error.is_some()
        {
            let mut retry = self.suggest("undo", target);
            if self.request.force_config {
                retry = retry.arg("--force-config");
            }
            return fault.hint(format!("to try that undo again: {retry}"));
        }
        let history = SuggestedCommand::new("history").group(self.name);
        fault.hint(format!("to find another change: {history}"))
    }

    fn explain_forgotten(&self, subject: &str) -> Fault {
        let number = self.undone.number;
        let message =
            format!("kctl no longer keeps the state of {subject} from before change {number}");
        Fault::new(Code::REVISION_NOT_FOUND, message).hint(self.suggest("history", number))
    }

    fn suggest(&self, verb: &str, change: u32) -> SuggestedCommand {
        SuggestedCommand::new(verb).arg(change).group(self.name)
    }
}

fn list_operations<'a>(effects: &[PartEffect<'a>]) -> impl Iterator<Item = &'a Operation> {
    effects.iter().filter_map(|effect| match effect.part {
        ChangePart::Release(operation) => Some(operation),
        ChangePart::Configs(_) => None,
    })
}

/// The error for an undo of `undone` that would overwrite a later change.
///
/// - `later`: that change; `None` if another tool has made it.
/// - `subject`: words for what it has changed, which belongs to the `blocked` plugins.
/// - `overwrite`: the user's command, to which the hint adds `--overwrite`.
pub fn conflict(
    history: &UndoPlanner<'_>,
    undone: &ChangeRecord,
    later: Option<&ChangeRecord>,
    blocked: &BTreeSet<&str>,
    subject: &str,
    overwrite: SuggestedCommand,
) -> Fault {
    // Suggest only an undo that will be accepted. No `plugins` means the whole change.
    let suggest_undo = |change: &ChangeRecord, plugins: &[String]| {
        let will_be_accepted = history.is_certain(change, plugins);
        will_be_accepted.then(|| repeat_undo(change.number, plugins).group(history.name))
    };
    let mut hints = Vec::new();
    if let Some(command) = later.and_then(|later| suggest_undo(later, &[])) {
        hints.push(format!("undo that first: {command}"));
    }
    let others: BTreeSet<_> = history
        .list_effects(undone.number)
        .filter(|effect| !blocked.contains(effect.plugin))
        .map(|effect| effect.plugin.to_owned())
        .collect();
    if !others.is_empty()
        && let Some(command) = suggest_undo(undone, &Vec::from_iter(others))
    {
        hints.push(format!("to undo only the rest: {command}"));
    }
    hints.push(format!(
        "to overwrite it: {}",
        overwrite.arg("--overwrite").group(history.name)
    ));

    let number = undone.number;
    let message = match later {
        Some(later) => format!(
            "change {} has changed {subject} since change {number}",
            later.number
        ),
        None => format!("changed without kctl since change {number}: {subject}"),
    };
    Fault::new(Code::UNDO_CONFLICT, message).hint(hints.join("; "))
}

/// The command that repeats an undo of a whole change, or of its `plugins`.
pub fn repeat_undo(undone: u32, plugins: &[String]) -> SuggestedCommand {
    let command = SuggestedCommand::new("undo").arg(undone);
    plugins.iter().fold(command, |command, plugin| {
        command.arg("--plugin").arg(plugin)
    })
}
