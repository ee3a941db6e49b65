//! Words the command that takes a suspect change back, and avoids those that would be refused.
//!
//! The first choice is `kctl undo`, then `plugin undo` or `config undo`, and last a look at the
//! history.

use std::collections::BTreeSet;

use kctl_protocol::level::Level;
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::changes::Change;
use kctl_state::state::changes::effects::{Effect, Part, has_ended_harm, history_of};
use kctl_state::state::configs::ConfigRevision;
use kctl_state::state::history::find_undo_target;
use kctl_state::state::target::Target;

use super::fix::Fix;
use super::incident::Incident;
use super::suspect::GroupChanges;

impl GroupChanges<'_> {
    pub(super) fn suggest_undo(&self, suspect: &Effect<'_>, incident: &Incident<'_>) -> Fix {
        let parts: Vec<_> = self.list_effects(suspect.change.number).collect();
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
        if self.is_certain(suspect.change, &[]) {
            return Some(Vec::new());
        }
        let plugins: BTreeSet<_> = parts
            .iter()
            .map(|effect| effect.plugin)
            .filter(|plugin| {
                *plugin == suspect.plugin || incident.plugin.is_none_or(|faulty| faulty == *plugin)
            })
            .filter(|plugin| self.is_certain(suspect.change, &[(*plugin).to_owned()]))
            .collect();
        (!plugins.is_empty()).then(|| plugins.into_iter().map(str::to_owned).collect())
    }

    fn format_undo(&self, change: &Change, plugins: Vec<String>) -> Fix {
        let undo = v1::SuggestedUndo {
            group: self.name.to_string(),
            id: change.number,
            plugins,
            overwrite: false,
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
