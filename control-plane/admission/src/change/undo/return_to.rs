//! Plans `kctl undo --to`, the return to the state after an earlier change.
//!
//! It goes there directly, in the order of an `apply`: releases, configurations, removals. The user
//! has named that state, so neither later edits nor its former harm stand in the way.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_rollout::undo::UndoObstacle;
use kctl_state::state::changes::ChangeStep;
use kctl_state::state::changes::effects::{ChangePart, PartEffect};
use kctl_state::state::configs::is_outdated;
use kctl_state::state::model::Plugin;

use super::releases::{add_removals, add_returns};
use super::{Planner, list_operations};
use crate::change::ChangePlan;

impl Planner<'_> {
    pub(super) fn fill_return_to(&self, plan: &mut ChangePlan, target: u32) -> Result<(), Fault> {
        self.ensure_later_changes_ended(target)?;
        // Undone effects count too: their undo may have left another state than the target's.
        let mut effects = self.history.effects.clone();
        effects.retain(|effect| effect.change.number > target && self.is_selected(effect.plugin));
        effects.retain(|effect| !effect.only_adopts());

        let removals = self.add_former_releases(plan, &effects)?;
        self.add_former_configs(plan, &effects, &removals)?;
        add_removals(plan, removals)?;
        if plan.change.steps.is_empty() {
            let message = format!("nothing differs from the state after change {target}");
            return Err(
                Fault::new(Code::NOTHING_TO_UNDO, message).hint(self.suggest("history", target))
            );
        }

        plan.change.returns_to = Some(target);
        effects.retain(|effect| effect.undone_by.is_none());
        self.find_suspects(plan, &effects);
        self.note_consequences(plan, &effects);
        Ok(())
    }

    /// A later change that still runs would go on after the return.
    fn ensure_later_changes_ended(&self, target: u32) -> Result<(), Fault> {
        for change in &self.group.changes {
            let mut plugins = change.steps.iter().flat_map(|step| &step.plugins);
            if change.number <= target || !plugins.any(|plugin| self.is_selected(plugin)) {
                continue;
            }
            let has_live_operation = change
                .operations()
                .filter_map(|id| self.sources.state.operations.get(id))
                .any(|operation| !operation.phase.has_ended());
            if has_live_operation || change.next_step().is_some() {
                let message = format!("change {} is still running", change.number);
                let hint = format!(
                    "take it back first: {}",
                    self.suggest("undo", change.number)
                );
                return Err(Fault::new(Code::PLUGIN_BUSY, message).hint(hint));
            }
        }
        Ok(())
    }

    /// Adds the step that brings back the releases from before `effects`. Returns the removals of
    /// the plugins that had none.
    fn add_former_releases(
        &self,
        plan: &mut ChangePlan,
        effects: &[PartEffect<'_>],
    ) -> Result<Vec<v1::RemoveRequest>, Fault> {
        // The effects are newest first, so the map keeps each plugin's oldest operation.
        let first_operations: BTreeMap<_, _> = list_operations(effects)
            .map(|operation| (&operation.plugin, operation))
            .collect();
        let mut returns = Vec::new();
        let mut releases = BTreeSet::new();
        let mut removals = Vec::new();
        for (plugin, operation) in first_operations {
            let installed = self.group.plugins.get(plugin).and_then(Plugin::installed);
            match operation.former_release() {
                former if former == installed => {}
                Some(former) => {
                    releases.insert(former.release);
                    returns.push(self.build_return(operation)?);
                }
                None if operation.adopt => {
                    self.fail_unless_overwritable(operation, UndoObstacle::Adopted)?
                }
                None => removals.push(self.build_removal(operation)),
            }
        }
        add_returns(plan, returns, releases)?;
        Ok(removals)
    }

    /// Adds the step that restores the configurations from before `effects`. It leaves those of a
    /// plugin in `removals` to that removal, which saves them for its own undo.
    fn add_former_configs(
        &self,
        plan: &mut ChangePlan,
        effects: &[PartEffect<'_>],
        removals: &[v1::RemoveRequest],
    ) -> Result<(), Fault> {
        let mut plugins = BTreeSet::new();
        let mut revisions = BTreeSet::new();
        for effect in effects {
            let is_removed = removals.iter().any(|other| other.plugin == effect.plugin);
            if !is_removed && let ChangePart::Configs(revision) = effect.part {
                plugins.insert(effect.plugin.to_owned());
                revisions.insert(revision.number);
            }
        }
        let Some(first) = revisions.first() else {
            return Ok(());
        };

        let number = first - 1;
        let former = self.group.configs.revision(number);
        if number > 0 && former.is_none() {
            return Err(self.explain_forgotten("the configurations"));
        }
        for plugin in &plugins {
            if former.is_some_and(|former| is_outdated(self.group, plugin, former.at)) {
                plan.warnings.push(format!(
                    "{plugin} was removed and installed anew since, so its former configurations do not return"
                ));
            }
        }
        let step = ChangeStep::of_revert(None, plugins);
        plan.add_step(step, self.build_config_step(Some(number)));
        Ok(())
    }
}
