//! Suggests a command that takes a suspect change back, and that the leader would accept.
//!
//! The first choice is `kctl undo`, then the removal of a new plugin, and last a look at the
//! history.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_rollout::undo::UndoPlanner;
use kctl_state::state::changes::effects::{ChangePart, PartEffect, history_of};
use kctl_state::state::changes::{ChangeRecord, progress};
use kctl_state::state::history::{HistoryEntry, find_undo_target};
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
        let undo = format_undo(planner.name, suspect.change, plugins);
        return match find_undo_stopped_by_values(planner, suspect.change) {
            None => undo,
            Some(failed) => Fix {
                command: format!(
                    "{}; correct the values that it names, then: {}",
                    suggest_look_at(planner, failed).command,
                    undo.command
                ),
                undo: None,
            },
        };
    }
    let command = effects
        .iter()
        .filter(|effect| effect.plugin == suspect.plugin)
        .find_map(|effect| match effect.part {
            ChangePart::Release(operation) => {
                let last = history_of(planner.group, &operation.plugin).last()?;
                // A removal takes back only the plugin's last operation.
                if last.operation != operation.id {
                    return None;
                }
                format_removal(planner, &operation.plugin)
            }
            ChangePart::Configs(_) => None,
        });
    let plugin = incident.plugin.unwrap_or(suspect.plugin);
    fall_back_to_history(planner.name, command, plugin)
}

/// The last undo of `change`, if the former release has rejected Kong's present values.
fn find_undo_stopped_by_values<'a>(
    planner: &UndoPlanner<'a>,
    change: &ChangeRecord,
) -> Option<&'a ChangeRecord> {
    let mut changes = planner.changes.iter();
    let undo = changes.rfind(|undo| undo.is_undo_of(change.number))?;
    let steps = undo.steps.iter();
    let mut operations = steps.flat_map(|step| progress::operations_of(planner.state, step));
    let is_stopped = operations.any(|operation| {
        let mut errors = operation.error.iter();
        errors.any(|error| error.code == Code::CONFIG_BREAKS)
    });
    is_stopped.then_some(undo)
}

/// Suggests a fix when no change in `kctl history` is suspect. The cause may be the plugin's last
/// release, if its change is no longer kept.
pub(super) fn suggest_undo_of_forgotten(planner: &UndoPlanner<'_>, plugin: &str) -> Option<Fix> {
    let name = PluginName::parse(plugin).ok()?;
    let history = history_of(planner.group, &name);
    // With a kept change of the plugin, `kctl undo --plugin` would take that one back.
    let has_kept_change = planner.changes.iter().any(|change| change.touches(plugin));
    let configs = &planner.group.configs;
    let is_configured = configs
        .revisions
        .iter()
        .any(|revision| configs.list_edited_plugins(revision).contains(plugin));
    if history.is_empty() && (has_kept_change || !is_configured) {
        return None;
    }
    let command = match find_former_release(history) {
        _ if has_kept_change => None,
        Some(entry) => planner
            .can_return_to(&name, entry)
            .then(|| SuggestedCommand::new("undo").arg("--plugin").arg(plugin)),
        None => format_removal(planner, &name),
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

/// The entry with the release that the plugin had before its last operation. A removal that is the
/// last entry names that release itself.
fn find_former_release(history: &[HistoryEntry]) -> Option<&HistoryEntry> {
    let last = history.last()?;
    find_undo_target(history).filter(|target| last.is_removal() || !target.is_removal())
}

/// The command that takes back the plugin's last operation, if that was a first install.
fn format_removal(planner: &UndoPlanner<'_>, plugin: &PluginName) -> Option<SuggestedCommand> {
    let history = history_of(planner.group, plugin);
    let last = history.last()?;
    // If the install adopted a copy that was there already, clients relied on the plugin before.
    let operation = planner.state.operations.get(&last.operation);
    if find_former_release(history).is_some() || operation.is_some_and(|operation| operation.adopt)
    {
        return None;
    }
    let command = SuggestedCommand::new("plugin remove").arg(plugin);
    Some(match &last.target {
        Target::AllNodes => command.all_nodes(),
        Target::Nodes(nodes) => nodes.iter().fold(command, SuggestedCommand::node),
    })
}
