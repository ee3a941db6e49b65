//! Judges the undo of an install, an upgrade or a removal.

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
    pub(super) fn judge_release(
        &self,
        effect: &PartEffect<'_>,
        operation: &Operation,
    ) -> UndoVerdict<'a> {
        let record = self.group.plugins.get(&operation.plugin);
        let has_ended = operation.phase.has_ended();
        let is_removal = operation.kind == OperationKind::Remove;
        let installed = record.and_then(Plugin::installed);
        if has_ended && !is_removal && installed == operation.former_release() {
            return UndoVerdict::Nothing;
        }

        let is_first_install = operation.former_release().is_none();
        let former = self.find_former_revision(operation);
        if is_first_install && operation.adopt && has_ended {
            return UndoVerdict::Refused(UndoObstacle::Adopted);
        }
        if !is_first_install && former.is_none() {
            return UndoVerdict::Refused(UndoObstacle::Forgotten);
        }
        let later = self
            .list_later(effect, operation)
            .find(|later| matches!(later.part, ChangePart::Release(_)));
        let is_replaced = if is_removal {
            // A later removal has replaced the configurations that this one saved.
            installed.is_some() || later.is_some()
        } else {
            installed != Some(operation.subject_release())
        };
        if has_ended && is_replaced {
            return UndoVerdict::Refused(UndoObstacle::Replaced(later.map(|later| later.change)));
        }
        if is_first_install && let Some(change) = self.find_later_configuration(effect, operation) {
            return UndoVerdict::Refused(UndoObstacle::Configured(change));
        }

        let running = record.and_then(|record| self.state.running_change(record));
        let is_busy =
            running.is_some_and(|running| effect.change.operations().all(|own| *own != running.id));
        let can_return = is_first_install
            || !has_ended
            || former.is_some_and(|former| self.can_return_to(&operation.plugin, former));
        if is_busy || !can_return {
            UndoVerdict::Hindered
        } else {
            UndoVerdict::TakeBack
        }
    }

    /// The revision of the plugin that was the newest when the operation began.
    pub fn find_former_revision(&self, operation: &Operation) -> Option<&'a HistoryEntry> {
        let history = history_of(self.group, &operation.plugin);
        let end = if operation.phase.has_ended() {
            history
                .iter()
                .position(|revision| revision.operation == operation.id)?
        } else {
            history.len()
        };
        history[..end].last()
    }

    pub fn find_later_configuration(
        &self,
        effect: &PartEffect<'_>,
        operation: &Operation,
    ) -> Option<&'a ChangeRecord> {
        self.list_later(effect, operation)
            .find(|later| matches!(later.part, ChangePart::Configs(_)))
            .map(|later| later.change)
    }

    /// What other changes have done to the operation's plugin since, newest first. An undo only
    /// cancels another change, and neither an adoption nor a repair sets a new value.
    fn list_later(
        &self,
        effect: &PartEffect<'_>,
        operation: &Operation,
    ) -> impl Iterator<Item = &PartEffect<'a>> {
        self.effects
            .iter()
            .take_while(
                |later| !matches!(later.part, ChangePart::Release(own) if own.id == operation.id),
            )
            .filter(|later| later.plugin == effect.plugin && later.undone_by.is_none())
            .filter(|later| later.change.number != effect.change.number)
            .filter(|later| !later.is_undo() && !later.only_adopts() && !later.is_repair())
    }

    /// Whether admission will accept the revision's release.
    pub fn can_return_to(&self, plugin: &PluginName, revision: &HistoryEntry) -> bool {
        self.state.releases.contains_key(&revision.release)
            && ensure_not_pinned(self.state, self.name, plugin, &revision.version).is_ok()
            && find_rescue(self.state, self.group, plugin, revision.release).is_none()
            && !self.lacks_finished_teardown(plugin, revision)
    }

    /// Whether a teardown has run that the revision's release lacks, as far as the state tells.
    fn lacks_finished_teardown(&self, plugin: &PluginName, revision: &HistoryEntry) -> bool {
        let operation = self.state.operations.get(&revision.operation);
        let plan = operation.and_then(|operation| operation.migrations.as_ref());
        let applied = self.group.migrations.get(plugin).into_iter().flatten();
        applied
            .filter(|applied| self.is_torn_down(applied))
            .any(|applied| match plan {
                Some(plan) => plan.find_in_release(applied.name()).is_none(),
                None => {
                    version::compare(&revision.version, &applied.version) == Some(Ordering::Less)
                }
            })
    }

    fn is_torn_down(&self, applied: &AppliedMigration) -> bool {
        match &applied.progress {
            _ if !applied.migration.has_teardown => false,
            MigrationProgress::Finished => true,
            MigrationProgress::Due(id) => self.state.operations.get(id).is_none_or(|install| {
                !is_teardown_waiting(self.state, self.fleet, install, self.now)
            }),
            MigrationProgress::Uncertain
            | MigrationProgress::Pending
            | MigrationProgress::Abandoned => false,
        }
    }
}
