//! Suggests a command that takes a suspect change back, and that the leader would accept.
//!
//! The first choice is `kctl undo`, then `plugin undo` or `config undo`, and last a look at the
//! history. `kctl undo` takes a whole change back. The other two
//! return a plugin, or the group's configurations, to an earlier revision.

use std::collections::BTreeSet;

use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_rollout::undo::UndoPlanner;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::changes::effects::{ChangePart, PartEffect, has_ended_harm, history_of};
use kctl_state::state::configs::{ConfigRevision, Configs};
use kctl_state::state::history::find_undo_target;
use kctl_state::state::target::Target;

use super::fix::Fix;
use super::incident::Incident;

/// `suspect` is what one operation or revision of the suspect change did to one plugin.
pub(super) fn suggest_undo(
    planner: &UndoPlanner<'_>,
    suspect: &PartEffect<'_>,
    incident: &Incident<'_>,
) -> Fix {
    let effects: Vec<_> = planner.list_effects(suspect.change.number).collect();
    if let Some(plugins) = select_plugins(planner, &effects, suspect, incident) {
        return format_undo(planner.name, suspect.change, plugins);
    }
    let command = effects
        .iter()
        .filter(|effect| effect.plugin == suspect.plugin)
        .find_map(|effect| match effect.part {
            ChangePart::Release(operation) => {
                let last = history_of(planner.group, &operation.plugin).last()?;
                // `plugin undo` takes back only the plugin's last operation.
                if last.operation != operation.id {
                    return None;
                }
                format_plugin_undo(planner, &operation.plugin)
            }
            // `kctl undo` exists but might be refused, as after a later edit of the same
            // configurations. `config undo` would overwrite that edit.
            ChangePart::Configs(_) => None,
        });
    let plugin = incident.plugin.unwrap_or(suspect.plugin);
    fall_back_to_history(planner.name, command, plugin)
}

/// Suggests a fix when no change in `kctl history` is suspect. The cause may be older than those
/// changes, and still be in the plugin's history of releases or of configurations. So this
/// suggests undoing the latest entry there, unless it belongs to a change in `kctl history`.
pub(super) fn suggest_undo_of_forgotten(planner: &UndoPlanner<'_>, plugin: &str) -> Option<Fix> {
    let name = PluginName::parse(plugin).ok()?;
    let configs = &planner.group.configs;
    let last_release = history_of(planner.group, &name).last();
    // The plugin's newest revision that came after its last release, and that no change lists.
    let forgotten_revision = configs
        .revisions
        .iter()
        .filter(|revision| last_release.is_none_or(|release| release.at < revision.at))
        .filter(|revision| {
            let mut listed = planner.changes.iter().flat_map(ChangeRecord::revisions);
            listed.all(|number| number != revision.number)
        })
        .rfind(|revision| configs.list_edited_plugins(revision).contains(plugin));
    if let Some(revision) = forgotten_revision {
        let command = format_config_undo(configs, revision);
        return Some(fall_back_to_history(planner.name, command, plugin));
    }

    let operation = &last_release?.operation;
    let mut listed = planner.changes.iter().flat_map(ChangeRecord::operations);
    let command = if listed.any(|id| id == operation) {
        None
    } else {
        format_plugin_undo(planner, &name)
    };
    Some(fall_back_to_history(planner.name, command, plugin))
}

pub(super) fn suggest_look_at(planner: &UndoPlanner<'_>, change: &ChangeRecord) -> Fix {
    SuggestedCommand::new("history")
        .arg(change.number)
        .group(planner.name)
        .into()
}

fn fall_back_to_history(group: &GroupName, command: Option<SuggestedCommand>, plugin: &str) -> Fix {
    command
        .unwrap_or_else(|| SuggestedCommand::new("history").arg("--plugin").arg(plugin))
        .group(group)
        .into()
}

/// Chooses the values of `--plugin` so that the leader will accept `kctl undo`; `None` if it would
/// accept no choice. An empty list undoes the whole change, which is preferred.
///
/// Otherwise the list has each plugin of the change that can be undone alone. If the incident
/// names a plugin, only that plugin and the suspect's qualify.
fn select_plugins(
    planner: &UndoPlanner<'_>,
    effects: &[&PartEffect<'_>],
    suspect: &PartEffect<'_>,
    incident: &Incident<'_>,
) -> Option<Vec<String>> {
    let would_accept = |plugins: &[String]| planner.is_certain(suspect.change, plugins);
    if would_accept(&[]) {
        return Some(Vec::new());
    }
    let plugins: BTreeSet<_> = effects
        .iter()
        .map(|effect| effect.plugin)
        .filter(|plugin| {
            *plugin == suspect.plugin || incident.plugin.is_none_or(|faulty| faulty == *plugin)
        })
        .filter(|plugin| would_accept(&[(*plugin).to_owned()]))
        .collect();
    (!plugins.is_empty()).then(|| plugins.into_iter().map(str::to_owned).collect())
}

fn format_undo(group: &GroupName, change: &ChangeRecord, plugins: Vec<String>) -> Fix {
    let undo = v1::SuggestedUndo {
        group: group.to_string(),
        id: change.number,
        plugins,
        overwrite: false,
    };
    Fix {
        command: undo.to_command().to_string(),
        undo: Some(undo),
    }
}

/// The command that takes back the plugin's last install, upgrade or removal.
fn format_plugin_undo(planner: &UndoPlanner<'_>, plugin: &PluginName) -> Option<SuggestedCommand> {
    let history = history_of(planner.group, plugin);
    let last = history.last()?;
    let operation = planner.state.operations.get(&last.operation);
    // The target is the entry before the last, which is useless if it is a removal. But if the last
    // entry is a removal, it is itself the target, because it names the removed release.
    let target =
        find_undo_target(history).filter(|target| last.is_removal() || !target.is_removal());
    let subcommand = match target {
        Some(entry) if planner.can_return_to(plugin, entry) => "plugin undo",
        // Only a removal takes a first install back. But if the install adopted a copy that was
        // there already, clients relied on the plugin before.
        None if operation.is_none_or(|operation| !operation.adopt) => "plugin remove",
        _ => return None,
    };
    let command = SuggestedCommand::new(subcommand).arg(plugin);
    Some(match &last.target {
        Target::AllNodes => command.all_nodes(),
        Target::Nodes(nodes) => nodes.iter().fold(command, SuggestedCommand::node),
    })
}

/// The command that restores the configurations from before `revision`. `None` if those harmed
/// clients, or if it would also undo later edits of other plugins.
fn format_config_undo(configs: &Configs, revision: &ConfigRevision) -> Option<SuggestedCommand> {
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
