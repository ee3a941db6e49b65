//! Plans the steps of an undo that take installs, upgrades and removals back.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1;
use kctl_rollout::undo::{UndoObstacle, UndoVerdict};
use kctl_state::state::changes::ChangeStep;
use kctl_state::state::changes::effects::{ChangePart, PartEffect, history_of};
use kctl_state::state::history::find_undo_target;
use kctl_state::state::model::{ClusterState, Group};
use kctl_state::state::operation::Operation;
use kctl_state::state::target::Target;

use super::{Planner, conflict, read_policy, repeat_undo};
use crate::change::{ChangePlan, describe_step};
use crate::undo::UNSPECIFIED;
use crate::{hybrid, request};

impl Planner<'_> {
    /// Adds up to two steps for `effects`, the operations of one undone step. The first returns
    /// plugins to their former releases. The second removes the plugins that were new. It comes
    /// last, because an upgraded plugin may need a new one.
    pub(super) fn add_returns_and_removals(
        &self,
        plan: &mut ChangePlan,
        effects: &[PartEffect<'_>],
    ) -> Result<(), Fault> {
        let mut returns = Vec::new();
        let mut removals = Vec::new();
        let mut former_releases = BTreeSet::new();
        for effect in effects {
            let ChangePart::Release(operation) = effect.part else {
                continue;
            };
            match self.history.judge(effect) {
                UndoVerdict::Nothing => continue,
                UndoVerdict::Refused(obstacle) => {
                    self.fail_unless_overwritable(operation, obstacle)?
                }
                UndoVerdict::TakeBack => {}
                // Plan these too. The step's dry run checks whether the undo is possible.
                UndoVerdict::PluginRemoved | UndoVerdict::MayConflict | UndoVerdict::Hindered => {}
            }
            if let Some(former) = operation.former_release() {
                former_releases.insert(former.release);
                returns.push(self.build_return(operation)?);
                plan.warnings
                    .extend(self.warn_of_later_values(effect, operation));
            } else {
                removals.push(self.build_removal(operation));
            }
        }
        add_returns(plan, returns, former_releases)?;
        add_removals(plan, removals)
    }

    /// Turns the obstacle into an error. `--overwrite` allows two obstacles: a later change has
    /// replaced the release, or has added configurations that a removal would delete.
    pub(super) fn fail_unless_overwritable(
        &self,
        operation: &Operation,
        obstacle: UndoObstacle<'_>,
    ) -> Result<(), Fault> {
        let plugin = &operation.plugin;
        let (later, subject) = match obstacle {
            UndoObstacle::Replaced(_) | UndoObstacle::Configured(_) if self.request.overwrite => {
                return Ok(());
            }
            UndoObstacle::Replaced(later) => {
                // `later` is `None` if an undo or a forgotten change has replaced the release.
                // Then name the change of the plugin's last operation, if that is still known.
                let last_change = history_of(self.group, plugin)
                    .last()
                    .and_then(|entry| self.group.change_of_operation(&entry.operation));
                (later.or(last_change), format!("the release of {plugin}"))
            }
            UndoObstacle::Configured(later) => (Some(later), format!("configurations of {plugin}")),
            UndoObstacle::Adopted => {
                let message = format!(
                    "change {} took over a copy of {plugin} that kctl had not installed, and cannot restore it",
                    self.undone.number
                );
                let removal = hybrid::removal_hint(&self.sources, self.name, plugin);
                return Err(Fault::new(Code::UNDO_REMOVES, message).hint(removal));
            }
            // `ReturnsToHarm` does not get here: `ensure_no_return_to_harm` has rejected it.
            UndoObstacle::Forgotten | UndoObstacle::ReturnsToHarm => {
                return Err(self.explain_forgotten(plugin.as_str()));
            }
        };
        let command = repeat_undo(self.undone.number, &self.request.plugins);
        let blocked = BTreeSet::from([plugin.as_str()]);
        Err(conflict(
            &self.history,
            self.undone,
            later,
            &blocked,
            &subject,
            command,
        ))
    }

    /// The request that brings back the release from before `operation`.
    pub(super) fn build_return(&self, operation: &Operation) -> Result<v1::UndoRequest, Fault> {
        let plugin = &operation.plugin;
        let former = self
            .history
            .find_former_revision(operation)
            .ok_or_else(|| self.explain_forgotten(plugin.as_str()))?;
        Ok(v1::UndoRequest {
            to: former.number,
            // If the operation skipped the check of configurations, its undo does so too.
            force_config: self.request.force_config || operation.force_config,
            ..build_default_return(self.sources.state, self.group, self.request, plugin)
        })
    }

    pub(super) fn build_removal(&self, operation: &Operation) -> v1::RemoveRequest {
        let plugin = &operation.plugin;
        v1::RemoveRequest {
            plugin: plugin.to_string(),
            target: Some(build_target(self.sources.state, self.group, plugin)),
            configs_gone: self.request.configs_gone,
            policy: Some(read_policy(self.request)),
            ..Default::default()
        }
    }

    fn warn_of_later_values(
        &self,
        effect: &PartEffect<'_>,
        operation: &Operation,
    ) -> Option<String> {
        let later = self
            .history
            .find_later_configuration(effect, operation)?
            .number;
        Some(format!(
            "change {later} has configured {} since; its values stay if the former release has fields for them",
            operation.plugin
        ))
    }
}

/// Adds the step for plugins whose last change has left the group's history. Each plugin's own
/// history still has the release before its last.
pub(super) fn add_returns_of_forgotten(
    plan: &mut ChangePlan,
    state: &ClusterState,
    group: &Group,
    request: &v1::UndoChangeRequest,
) -> Result<(), Fault> {
    let mut returns = Vec::new();
    let mut releases = BTreeSet::new();
    for name in &request.plugins {
        let plugin = request::parse_plugin(name)?;
        // If there is no former release, the step's dry run says so.
        releases.extend(find_undo_target(history_of(group, &plugin)).map(|entry| entry.release));
        returns.push(build_default_return(state, group, request, &plugin));
    }
    add_returns(plan, returns, releases)
}

/// Adds the step that brings `releases` back, unless `undos` is empty.
pub(super) fn add_returns(
    plan: &mut ChangePlan,
    undos: Vec<v1::UndoRequest>,
    releases: BTreeSet<Digest>,
) -> Result<(), Fault> {
    if !undos.is_empty() {
        let request = v1::ChangeStepRequest {
            undos,
            ..Default::default()
        };
        let step = ChangeStep {
            releases,
            ..describe_step(&request)?
        };
        plan.add_step(step, request);
    }
    Ok(())
}

/// Adds the step that removes plugins, unless `removals` is empty.
pub(super) fn add_removals(
    plan: &mut ChangePlan,
    removals: Vec<v1::RemoveRequest>,
) -> Result<(), Fault> {
    if !removals.is_empty() {
        let request = v1::ChangeStepRequest {
            removals,
            ..Default::default()
        };
        plan.add_step(describe_step(&request)?, request);
    }
    Ok(())
}

/// The request that takes back the plugin's last install, upgrade or removal.
fn build_default_return(
    state: &ClusterState,
    group: &Group,
    request: &v1::UndoChangeRequest,
    plugin: &PluginName,
) -> v1::UndoRequest {
    let is_removed = !group.plugins.contains_key(plugin);
    let target = if request.all_nodes && is_removed {
        all_nodes()
    } else {
        build_target(state, group, plugin)
    };
    v1::UndoRequest {
        plugin: plugin.to_string(),
        to: UNSPECIFIED,
        target: Some(target),
        force_config: request.force_config,
        force_migrations: request.force_migrations,
        policy: Some(read_policy(request)),
        ..Default::default()
    }
}

/// The nodes that have the plugin now, or had it before its removal, without leaving nodes.
fn build_target(state: &ClusterState, group: &Group, plugin: &PluginName) -> v1::Target {
    let installed = group.plugins.get(plugin).map(|record| &record.target);
    let last = history_of(group, plugin).last().map(|entry| &entry.target);
    let Some(Target::Nodes(nodes)) = installed.or(last) else {
        return all_nodes();
    };
    v1::Target {
        all_nodes: false,
        nodes: nodes
            .iter()
            .filter(|node| state.is_staying(node))
            .map(ToString::to_string)
            .collect(),
    }
}

fn all_nodes() -> v1::Target {
    v1::Target {
        all_nodes: true,
        nodes: Vec::new(),
    }
}
