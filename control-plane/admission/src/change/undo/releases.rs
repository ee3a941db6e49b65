//! Plans the steps of an undo that take installs, upgrades and removals back.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_rollout::undo::{UndoObstacle, UndoVerdict};
use kctl_state::state::changes::ChangeStep;
use kctl_state::state::changes::effects::{ChangePart, PartEffect, history_of};
use kctl_state::state::operation::Operation;
use kctl_state::state::target::Target;

use super::{Planner, conflict, repeat_undo};
use crate::change::{ChangePlan, describe_step};
use crate::hybrid;

impl Planner<'_> {
    /// Adds up to two steps for `effects`, the operations of one undone step. The first returns
    /// plugins to their former releases. The second removes the plugins that were new. It comes
    /// last, because an upgraded plugin may need a new one.
    pub(super) fn add_returns_and_removals(
        &self,
        plan: &mut ChangePlan,
        effects: &[PartEffect<'_>],
    ) -> Result<(), Fault> {
        let mut returns = v1::ChangeStepRequest::default();
        let mut removals = v1::ChangeStepRequest::default();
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
                returns.undos.push(self.build_return(operation)?);
                plan.warnings
                    .extend(self.warn_of_later_values(effect, operation));
            } else {
                removals.removals.push(self.build_removal(operation));
            }
        }
        if !returns.undos.is_empty() {
            let step = ChangeStep {
                releases: former_releases,
                ..describe_step(&returns)?
            };
            plan.add_step(step, returns);
        }
        if !removals.removals.is_empty() {
            plan.add_step(describe_step(&removals)?, removals);
        }
        Ok(())
    }

    /// Turns the obstacle into an error. `--overwrite` allows two obstacles: a later change has
    /// replaced the release, or has added configurations that a removal would delete.
    fn fail_unless_overwritable(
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

    fn build_return(&self, operation: &Operation) -> Result<v1::UndoRequest, Fault> {
        // The number of the entry in the plugin's history that has the former release.
        let to = self
            .history
            .find_former_revision(operation)
            .map(|revision| revision.number)
            .ok_or_else(|| self.explain_forgotten(operation.plugin.as_str()))?;
        Ok(v1::UndoRequest {
            plugin: operation.plugin.to_string(),
            to,
            target: Some(self.build_target(operation)),
            // If the operation skipped the check of configurations, its undo does so too.
            force_config: self.request.force_config || operation.force_config,
            force_migrations: self.request.force_migrations,
            policy: Some(self.build_policy()),
            ..Default::default()
        })
    }

    fn build_removal(&self, operation: &Operation) -> v1::RemoveRequest {
        v1::RemoveRequest {
            plugin: operation.plugin.to_string(),
            target: Some(self.build_target(operation)),
            configs_gone: self.request.configs_gone,
            policy: Some(self.build_policy()),
            ..Default::default()
        }
    }

    fn build_policy(&self) -> v1::RolloutPolicy {
        v1::RolloutPolicy {
            max_watch_ms: self.request.max_watch_ms,
            ..Default::default()
        }
    }

    /// The nodes that have the plugin now, or had it before its removal, without leaving nodes.
    fn build_target(&self, operation: &Operation) -> v1::Target {
        let record = self.group.plugins.get(&operation.plugin);
        match record.map_or(&operation.target, |record| &record.target) {
            Target::AllNodes => v1::Target {
                all_nodes: true,
                nodes: Vec::new(),
            },
            Target::Nodes(nodes) => v1::Target {
                all_nodes: false,
                nodes: nodes
                    .iter()
                    .filter(|node| self.sources.state.is_staying(node))
                    .map(ToString::to_string)
                    .collect(),
            },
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
