//! Words the command that takes a suspect change back, and avoids those that would be refused.
//!
//! The first choice is `kctl undo`, then `plugin undo` or `config undo`, and last a look at the
//! history.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use kctl_core::state::changes::Change;
use kctl_core::state::changes::effects::{
    Effect, Part, has_ended_harm, history_of, list_lasting, was_rescued_from,
};
use kctl_core::state::configs::ConfigRevision;
use kctl_core::state::ensure_not_pinned;
use kctl_core::state::history::{Revision, find_undo_target};
use kctl_core::state::migrations::{AppliedMigration, Progress};
use kctl_core::state::model::Plugin;
use kctl_core::state::operation::{Operation, OperationKind};
use kctl_core::state::target::Target;
use kctl_rollout::migrations::is_teardown_waiting;
use kctl_shared::level::Level;
use kctl_shared::name::PluginName;
use kctl_shared::proto::v1;
use kctl_shared::suggestion::SuggestedCommand;
use kctl_shared::version;

use super::fix::Fix;
use super::incident::Incident;
use super::suspect::GroupChanges;

impl GroupChanges<'_> {
    pub(super) fn suggest_undo(&self, suspect: &Effect<'_>, incident: &Incident<'_>) -> Fix {
        let parts: Vec<_> = self
            .effects
            .iter()
            .filter(|effect| effect.change.number == suspect.change.number)
            .filter(|effect| effect.undone_by.is_none())
            .collect();
        let has_undo = self.state.feature_level >= Level::SIX;
        if has_undo && let Some(plugins) = self.select_plugins(&parts, suspect, incident) {
            return self.format_undo(suspect.change, plugins);
        }
        let command = parts
            .iter()
            .filter(|effect| effect.plugin == suspect.plugin)
            .find_map(|effect| match effect.part {
                Part::Release(operation) => {
                    let last = history_of(self.group, &operation.plugin).last()?;
                    self.format_plugin_undo(&operation.plugin)
                        .filter(|_| last.operation == operation.id)
                }
                // It would overwrite the later change that keeps `kctl undo` from working.
                Part::Configs(_) if has_undo => None,
                Part::Configs(revision) => self.format_config_undo(revision),
            });
        self.fall_back_to_history(command, incident.plugin.unwrap_or(suspect.plugin))
    }

    /// The fix if no kept change is suspect. The plugin's revisions may reach further back.
    pub(super) fn suggest_undo_of_forgotten(&self, plugin: &str) -> Option<Fix> {
        let name = PluginName::parse(plugin).ok()?;
        let configs = &self.group.configs;
        let release = history_of(self.group, &name).last();
        let revision = configs
            .revisions
            .iter()
            .filter(|revision| release.is_none_or(|release| release.at < revision.at))
            .filter(|revision| {
                let mut kept = self.changes.iter().flat_map(Change::revisions);
                kept.all(|number| number != revision.number)
            })
            .rfind(|revision| configs.list_edited_plugins(revision).contains(plugin));
        let command = match revision {
            Some(revision) => self.format_config_undo(revision),
            None => {
                let operation = &release?.operation;
                let is_kept = self
                    .changes
                    .iter()
                    .flat_map(Change::operations)
                    .any(|id| id == operation);
                self.format_plugin_undo(&name).filter(|_| !is_kept)
            }
        };
        Some(self.fall_back_to_history(command, plugin))
    }

    pub(super) fn suggest_look_at(&self, change: &Change) -> Fix {
        SuggestedCommand::new("history")
            .arg(change.number)
            .group(self.name)
            .into()
    }

    fn fall_back_to_history(&self, command: Option<SuggestedCommand>, plugin: &str) -> Fix {
        command
            .unwrap_or_else(|| SuggestedCommand::new("history").arg("--plugin").arg(plugin))
            .group(self.name)
            .into()
    }

    /// The values of `--plugin`, which are none for the whole change. `None` if no undo would pass.
    fn select_plugins(
        &self,
        parts: &[&Effect<'_>],
        suspect: &Effect<'_>,
        incident: &Incident<'_>,
    ) -> Option<Vec<String>> {
        let blocked: BTreeSet<_> = parts
            .iter()
            .filter(|effect| !self.can_undo(effect))
            .map(|effect| effect.plugin)
            .collect();
        if blocked.is_empty() {
            return Some(Vec::new());
        }
        let plugins: BTreeSet<_> = parts
            .iter()
            .map(|effect| effect.plugin)
            .filter(|plugin| {
                *plugin == suspect.plugin || incident.plugin.is_none_or(|faulty| faulty == *plugin)
            })
            .filter(|plugin| !blocked.contains(plugin))
            .collect();
        (!plugins.is_empty()).then(|| plugins.into_iter().map(str::to_owned).collect())
    }

    fn can_undo(&self, effect: &Effect<'_>) -> bool {
        match effect.part {
            _ if effect.has_ended_harm(self.state, self.group) => false,
            Part::Release(operation) if !operation.phase.has_ended() => true,
            _ if effect.may_conflict(&list_lasting(&self.effects)) => false,
            Part::Release(operation) => self.can_undo_operation(operation),
            Part::Configs(revision) => {
                revision.number == 1 || self.group.configs.revision_before(revision).is_some()
            }
        }
    }

    fn can_undo_operation(&self, operation: &Operation) -> bool {
        let plugin = &operation.plugin;
        let installed = self.group.plugins.get(plugin).and_then(Plugin::installed);
        let left = (operation.kind != OperationKind::Remove).then(|| operation.subject_release());
        if installed != left {
            return false;
        }
        if operation.former_release().is_none() {
            return !operation.adopt;
        }
        history_of(self.group, plugin)
            .windows(2)
            .any(|pair| pair[1].operation == operation.id && self.can_return_to(plugin, &pair[0]))
    }

    fn can_return_to(&self, plugin: &PluginName, revision: &Revision) -> bool {
        self.state.releases.contains_key(&revision.release)
            && ensure_not_pinned(self.state, self.name, plugin, &revision.version).is_ok()
            && !was_rescued_from(self.state, self.group, plugin, revision.release)
            && !self.lacks_finished_teardown(plugin, revision)
    }

    /// Whether a teardown has run that the revision's release lacks, as far as the state tells.
    fn lacks_finished_teardown(&self, plugin: &PluginName, revision: &Revision) -> bool {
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
            Progress::Finished => true,
            Progress::Due(id) => self.state.operations.get(id).is_none_or(|install| {
                !is_teardown_waiting(self.state, self.fleet, install, self.now)
            }),
            Progress::Uncertain | Progress::Pending | Progress::Abandoned => false,
        }
    }

    fn format_undo(&self, change: &Change, plugins: Vec<String>) -> Fix {
        let undo = v1::SuggestedUndo {
            group: self.name.to_string(),
            id: change.number,
            plugins,
        };
        Fix {
            command: undo.to_command().to_string(),
            undo: Some(undo),
        }
    }

    /// The command that takes back the plugin's last revision.
    fn format_plugin_undo(&self, plugin: &PluginName) -> Option<SuggestedCommand> {
        let history = history_of(self.group, plugin);
        let last = history.last()?;
        let operation = self.state.operations.get(&last.operation);
        let former =
            find_undo_target(history).filter(|former| last.is_removal() || !former.is_removal());
        let subcommand = match former {
            Some(former) if self.can_return_to(plugin, former) => "plugin undo",
            // Clients relied on an adopted plugin before, so its removal is no way back.
            None if operation.is_none_or(|operation| !operation.adopt) => "plugin remove",
            _ => return None,
        };
        let command = SuggestedCommand::new(subcommand).arg(plugin);
        Some(match &last.target {
            Target::AllNodes => command.all_nodes(),
            Target::Nodes(nodes) => nodes.iter().fold(command, SuggestedCommand::node),
        })
    }

    /// The command that restores the configurations from before `revision`.
    fn format_config_undo(&self, revision: &ConfigRevision) -> Option<SuggestedCommand> {
        let configs = &self.group.configs;
        if has_ended_harm(configs, revision) {
            return None;
        }
        let command = SuggestedCommand::new("config undo");
        if configs.newest()?.number == revision.number {
            return Some(command);
        }
        // `--to` takes all later revisions back too.
        let plugins = configs.list_edited_plugins(revision);
        let spares_other_plugins = configs
            .revisions
            .iter()
            .filter(|later| later.number > revision.number)
            .all(|later| configs.list_edited_plugins(later).is_subset(&plugins));
        let former = configs.revision_before(revision)?;
        spares_other_plugins.then(|| command.arg("--to").arg(former.number))
    }
}
