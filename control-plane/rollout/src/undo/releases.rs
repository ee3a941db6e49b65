//! Judges the undo of an install, an upgrade or a removal. Its `effect` is what that operation did
//! to its plugin, as one part of a change.

use std::cmp::Ordering;

use kctl_protocol::name::PluginName;
use kctl_protocol::version;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::changes::effects::{ChangePart, PartEffect, history_of};
use kctl_state::state::changes::harm::find_rescue;
use kctl_state::state::ensure_not_pinned;
use kctl_state::state::history::HistoryEntry;
use kctl_state::state::migrations::{AppliedMigration, MigrationProgress};
use kctl_state::state::model::Plugin;
use kctl_state::state::operation::{Operation, OperationKind};

use super::{UndoObstacle, UndoPlanner, UndoVerdict};
use crate::migrations::is_teardown_waiting;

impl<'a> UndoPlanner<'a> {
    /// Decides whether the operation can be undone. `Refused` rules the undo out. `Hindered` means
    /// that the leader would reject it now, unless the user forces it or waits.
    pub fn judge_release(&self, effect: &PartEffect<'_>, operation: &Operation) -> UndoVerdict<'a> {
        let record = self.group.plugins.get(&operation.plugin);
        let is_back_already = operation.phase.has_ended()
            && operation.kind != OperationKind::Remove
            && record.and_then(Plugin::installed) == operation.former_release();
        if is_back_already {
            return UndoVerdict::Nothing;
        }
        if let Some(obstacle) = self.find_obstacle(effect, operation) {
            return UndoVerdict::Refused(obstacle);
        }

        let running = record.and_then(|record| self.state.running_change(record));
        let is_locked_by_other_change =
            running.is_some_and(|running| effect.change.operations().all(|own| *own != running.id));
        // The undo aborts a running operation, and removes a first install. Neither needs a former
        // release.
        let needs_former_release =
            operation.phase.has_ended() && operation.former_release().is_some();
        let former = self.find_former_revision(operation);
        let can_return = !needs_former_release
            || former.is_some_and(|former| self.can_return_to(&operation.plugin, former));
        if is_locked_by_other_change || !can_return {
            UndoVerdict::Hindered
        } else {
            UndoVerdict::TakeBack
        }
    }

    /// Finds what rules out an undo of the operation.
    fn find_obstacle(
        &self,
        effect: &PartEffect<'_>,
        operation: &Operation,
    ) -> Option<UndoObstacle<'a>> {
        let has_ended = operation.phase.has_ended();
        // A removal is no first install: its former release is the one that it removes.
        let is_first_install = operation.former_release().is_none();
        // kctl cannot restore the copy of the plugin that it has taken over.
        if is_first_install && operation.adopt && has_ended {
            return Some(UndoObstacle::Adopted);
        }
        if !is_first_install && self.find_former_revision(operation).is_none() {
            return Some(UndoObstacle::Forgotten);
        }

        let record = self.group.plugins.get(&operation.plugin);
        let installed = record.and_then(Plugin::installed);
        let later = self
            .list_later(effect, operation)
            .find(|later| matches!(later.part, ChangePart::Release(_)));
        let is_replaced = if operation.kind == OperationKind::Remove {
            // The plugin was installed again. If it was then removed again, that removal has
            // replaced the configurations that this operation saved for an undo.
            installed.is_some() || later.is_some()
        } else {
            // The group no longer has the release that this operation installed.
            installed != Some(operation.subject_release())
        };
        if has_ended && is_replaced {
            return Some(UndoObstacle::Replaced(later.map(|later| later.change)));
        }
        // Removing the plugin would delete what a later change has configured.
        if is_first_install && let Some(change) = self.find_later_configuration(effect, operation) {
            return Some(UndoObstacle::Configured(change));
        }
        None
    }

    /// The entry of the plugin's history that was the newest when the operation began.
    pub fn find_former_revision(&self, operation: &Operation) -> Option<&'a HistoryEntry> {
        let history = history_of(self.group, &operation.plugin);
        let end = if operation.phase.has_ended() {
            history
                .iter()
                .position(|entry| entry.operation == operation.id)?
        } else {
            history.len()
        };
        history[..end].last()
    }

    /// The newest later change that has edited the configurations of the operation's plugin.
    pub fn find_later_configuration(
        &self,
        effect: &PartEffect<'_>,
        operation: &Operation,
    ) -> Option<&'a ChangeRecord> {
        self.list_later(effect, operation)
            .find(|later| matches!(later.part, ChangePart::Configs(_)))
            .map(|later| later.change)
    }

    /// Lists the effects of later changes on the operation's plugin, newest first. It leaves out
    /// effects that were undone, and those that set no new value: undos, adoptions and repairs.
    fn list_later(
        &self,
        effect: &PartEffect<'_>,
        operation: &Operation,
    ) -> impl Iterator<Item = &PartEffect<'a>> {
        // `effects` has the newest first, so those before the operation's own are the later ones.
        self.effects
            .iter()
            .take_while(
                |later| !matches!(later.part, ChangePart::Release(own) if own.id == operation.id),
            )
            .filter(|later| later.plugin == effect.plugin && later.undone_by.is_none())
            .filter(|later| later.change.number != effect.change.number)
            .filter(|later| !later.is_undo() && !later.only_adopts() && !later.is_repair())
    }

    /// Whether the leader will accept a return to the entry's release: it is still stored, no pin
    /// forbids it, it was not undone for harming clients, and the database still suits it.
    pub fn can_return_to(&self, plugin: &PluginName, entry: &HistoryEntry) -> bool {
        self.state.releases.contains_key(&entry.release)
            && ensure_not_pinned(self.state, self.name, plugin, &entry.version).is_ok()
            && find_rescue(self.state, self.group, plugin, entry.release).is_none()
            && !self.predates_teardown(plugin, entry)
    }

    /// Whether the database has lost data that the entry's release may read. That is so if a
    /// migration which the release lacks has run its teardown (`kong migrations finish`).
    fn predates_teardown(&self, plugin: &PluginName, entry: &HistoryEntry) -> bool {
        let operation = self.state.operations.get(&entry.operation);
        let plan = operation.and_then(|operation| operation.migrations.as_ref());
        let applied = self.group.migrations.get(plugin).into_iter().flatten();
        applied
            .filter(|applied| self.is_torn_down(applied))
            .any(|applied| match plan {
                Some(plan) => plan.find_in_release(applied.name()).is_none(),
                // Without a list of the release's migrations, assume that an older version lacks
                // it.
                None => version::compare(&entry.version, &applied.version) == Some(Ordering::Less),
            })
    }

    fn is_torn_down(&self, applied: &AppliedMigration) -> bool {
        match &applied.progress {
            _ if !applied.migration.has_teardown => false,
            MigrationProgress::Finished => true,
            // A due teardown counts as run, unless the nodes' reports show that it still waits.
            MigrationProgress::Due(id) => self.state.operations.get(id).is_none_or(|install| {
                !is_teardown_waiting(self.state, self.fleet, install, self.now)
            }),
            MigrationProgress::Uncertain
            | MigrationProgress::Pending
            | MigrationProgress::Abandoned => false,
        }
    }
}
