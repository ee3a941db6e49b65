//! Plans the steps of an undo that take installs, upgrades and removals back.

use std::collections::BTreeSet;

use kctl_core::state::changes::effects::{Effect, Part, history_of};
use kctl_core::state::changes::{Change, ChangeStep};
use kctl_core::state::model::Plugin;
use kctl_core::state::operation::{Operation, OperationKind};
use kctl_core::state::target::Target;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1;

use super::{Planner, conflict, list_operations};
use crate::change::{ChangePlan, describe_step};
use crate::hybrid;

impl<'a> Planner<'a> {
    /// Former releases return first, because a newer one may need a plugin that came with it.
    pub(super) fn add_returns_and_removals(
        &self,
        plan: &mut ChangePlan,
        effects: &[Effect<'_>],
    ) -> Result<(), Fault> {
        let mut returns = v1::ChangeStepRequest::default();
        let mut removals = v1::ChangeStepRequest::default();
        let mut releases = BTreeSet::new();
        for operation in list_operations(effects) {
            if !self.needs_undo(operation)? {
                continue;
            }
            if let Some(former) = operation.former_release() {
                releases.insert(former.release);
                returns.undos.push(self.build_return(operation)?);
                plan.warnings.extend(self.warn_of_later_values(operation));
            } else {
                removals.removals.push(self.build_removal(operation)?);
            }
        }
        if !returns.undos.is_empty() {
            let step = ChangeStep {
                releases,
                ..describe_step(&returns)?
            };
            plan.add_step(step, returns);
        }
        if !removals.removals.is_empty() {
            plan.add_step(describe_step(&removals)?, removals);
        }
        Ok(())
    }

    /// Whether the group has the operation's result. It is no conflict if it has the former release.
    fn needs_undo(&self, operation: &Operation) -> Result<bool, Fault> {
        if !operation.phase.has_ended() {
            return Ok(true);
        }
        let installed = self
            .group
            .plugins
            .get(&operation.plugin)
            .and_then(Plugin::installed);
        let later = self
            .list_later(operation)
            .find(|effect| matches!(effect.part, Part::Release(_)));
        let is_as_left = match operation.kind {
            // A later removal has replaced the configurations that this one saved.
            OperationKind::Remove => installed.is_none() && later.is_none(),
            _ if installed == operation.former_release() => return Ok(false),
            _ => installed == Some(operation.subject_release()),
        };
        if is_as_left {
            return Ok(true);
        }
        let subject = format!("the release of {}", operation.plugin);
        Err(conflict(
            self.name,
            self.undone,
            later.map(|effect| effect.change),
            operation.plugin.as_str(),
            &subject,
        ))
    }

    fn build_return(&self, operation: &Operation) -> Result<v1::UndoRequest, Fault> {
        let to = self
            .find_former_revision(operation)
            .ok_or_else(|| self.explain_forgotten(operation.plugin.as_str()))?;
        Ok(v1::UndoRequest {
            plugin: operation.plugin.to_string(),
            to,
            target: Some(self.build_target(operation)),
            force_config: self.request.force_config || operation.force_config,
            force_migrations: self.request.force_migrations,
            policy: Some(self.build_policy()),
            ..Default::default()
        })
    }

    /// The revision of the plugin that was the newest when the operation began.
    pub(super) fn find_former_revision(&self, operation: &Operation) -> Option<u32> {
        let history = history_of(self.group, &operation.plugin);
        let end = if operation.phase.has_ended() {
            history
                .iter()
                .position(|revision| revision.operation == operation.id)?
        } else {
            history.len()
        };
        history[..end].last().map(|revision| revision.number)
    }

    fn build_removal(&self, operation: &Operation) -> Result<v1::RemoveRequest, Fault> {
        let plugin = &operation.plugin;
        if operation.adopt && operation.phase.has_ended() {
            let message = format!(
                "change {} took over a copy of {plugin} that kctl had not installed, and cannot restore it",
                self.undone.number
            );
            return Err(
                Fault::new(Code::UNDO_REMOVES, message).hint(hybrid::removal_hint(
                    &self.sources,
                    self.name,
                    plugin,
                )),
            );
        }
        if let Some(later) = self.find_later_configuration(operation) {
            let subject = format!("configurations of {plugin}");
            let mut fault = conflict(
                self.name,
                self.undone,
                Some(later),
                plugin.as_str(),
                &subject,
            );
            let removal = hybrid::removal_hint(&self.sources, self.name, plugin);
            fault.hint += &format!("; to remove it with all its configurations: {removal}");
            return Err(fault);
        }
        Ok(v1::RemoveRequest {
            plugin: plugin.to_string(),
            target: Some(self.build_target(operation)),
            configs_gone: self.request.configs_gone,
            policy: Some(self.build_policy()),
            ..Default::default()
        })
    }

    fn build_policy(&self) -> v1::RolloutPolicy {
        v1::RolloutPolicy {
            max_watch_ms: self.request.max_watch_ms,
            ..Default::default()
        }
    }

    /// The nodes that have the plugin now, or had it before its removal.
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

    fn warn_of_later_values(&self, operation: &Operation) -> Option<String> {
        let later = self.find_later_configuration(operation)?.number;
        Some(format!(
            "change {later} has configured {} since; its values stay if the former release has fields for them",
            operation.plugin
        ))
    }

    fn find_later_configuration(&self, operation: &Operation) -> Option<&'a Change> {
        self.list_later(operation)
            .find(|effect| matches!(effect.part, Part::Configs(_)))
            .map(|effect| effect.change)
    }

    /// What other changes have done to the operation's plugin since, newest first. An undo only
    /// cancels another change, so it does not count.
    fn list_later(&self, operation: &Operation) -> impl Iterator<Item = &Effect<'a>> {
        self.lasting
            .iter()
            .take_while(
                |effect| !matches!(effect.part, Part::Release(own) if own.id == operation.id),
            )
            .filter(|effect| effect.plugin == operation.plugin.as_str())
            .filter(|effect| effect.change.number != self.undone.number && !effect.is_undo())
    }
}
