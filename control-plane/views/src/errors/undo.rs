//! Suggests the command that takes back the change which probably caused a node's problem.
//!
//! A group has two kinds of history. Each plugin has a [`Revision`] for every install, upgrade and
//! removal. The plugin configurations of the whole group have a [`ConfigRevision`] for each change.
//! In both, `undo_to` is set if the revision is itself an undo. A running operation is in neither
//! history yet; one that is `rehearsal_only` is a dry run, and never the cause.

use kctl_core::state::configs::ConfigRevision;
use kctl_core::state::history::Revision;
use kctl_core::state::model::Group;
use kctl_core::state::operation::{Operation, OperationKind, Phase};
use kctl_core::state::target::Target;
use kctl_rollout::traffic::later;
use kctl_shared::name::{GroupName, PluginName};
use kctl_shared::suggestion::SuggestedCommand;
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::LuaError;

use crate::ViewSources;

/// Milliseconds by which the time of an error may be off: agents sample their logs, and clocks
/// differ.
const CLOCK_MARGIN_MS: u64 = 3_000;

/// A change that kctl made in a group.
struct PastChange<'a> {
    at: Timestamp,
    kind: ChangeKind<'a>,
}

enum ChangeKind<'a> {
    Plugin {
        plugin: &'a PluginName,
        history: &'a [Revision],
    },
    Configs,
    /// An undo or a rollback, which kctl never suggests undoing.
    Revert,
}

impl ViewSources<'_> {
    /// The command that aborts the group's running operation, or else undoes its last change, if
    /// that is recent and was not undone.
    pub(super) fn suggest_undo_of_last_change(&self, name: &GroupName) -> Option<String> {
        let group = self.state.groups.get(name)?;
        let running = self
            .state
            .live_operations()
            .find(|operation| operation.group == *name && !operation.policy.rehearsal_only);
        if let Some(operation) = running {
            return match operation.phase {
                // The change is being undone already.
                Phase::RollingBack => None,
                _ => Some(format!("kctl operation abort {}", operation.id)),
            };
        }

        let last_change = self.find_last_change(name, group)?;
        if self.now.since(last_change.at) >= later::AFTER_CHANGE_MS {
            return None;
        }
        match last_change.kind {
            ChangeKind::Plugin { plugin, history } => {
                format_plugin_undo(plugin.as_str(), history, name)
            }
            ChangeKind::Configs => {
                Some(SuggestedCommand::new("config undo").group(name).to_string())
            }
            ChangeKind::Revert => None,
        }
    }

    fn find_last_change<'a>(&self, name: &GroupName, group: &'a Group) -> Option<PastChange<'a>> {
        let mut changes = Vec::new();
        for (plugin, history) in &group.history {
            if let Some(last) = history.last() {
                let kind = match last.undo_to {
                    Some(_) => ChangeKind::Revert,
                    None => ChangeKind::Plugin { plugin, history },
                };
                changes.push(PastChange { at: last.at, kind });
            }
        }
        if let Some(last) = group.configs.newest() {
            let kind = match last.undo_to {
                Some(_) => ChangeKind::Revert,
                None => ChangeKind::Configs,
            };
            changes.push(PastChange { at: last.at, kind });
        }
        // A rollback is a change too. Take its own time, without the delay until Kong's workers
        // notice it.
        let config_delay_ms = 0;
        if let Some(at) = later::find_last_revert(self.state, name, config_delay_ms) {
            let kind = ChangeKind::Revert;
            changes.push(PastChange { at, kind });
        }
        changes.into_iter().max_by_key(|change| change.at)
    }

    /// Suggests a command against the likeliest cause of an error: a running operation on its
    /// plugin, else a revision of configurations, else the plugin's last change. `managed_plugin`
    /// is `None` for a plugin that kctl has not installed.
    pub(super) fn suggest_fix(
        &self,
        name: &GroupName,
        group: &Group,
        managed_plugin: Option<&PluginName>,
        error: &LuaError,
        began_at: Timestamp,
    ) -> Option<String> {
        if let Some(operation) =
            managed_plugin.and_then(|plugin| self.state.operation_on(name, plugin))
            && !operation.policy.rehearsal_only
        {
            return Some(suggest_abort_or_wait(operation, error));
        }

        let history = managed_plugin
            .and_then(|plugin| group.history.get(plugin))
            .map_or(&[][..], Vec::as_slice);
        match find_suspect_revision(group, history, error, began_at) {
            Some(revision) => Some(suggest_config_undo(group, revision).group(name).to_string()),
            None => format_plugin_undo(&error.plugin, history, name),
        }
    }
}

/// Suggests aborting a running operation if it installs the faulty release, and else watching it.
fn suggest_abort_or_wait(operation: &Operation, error: &LuaError) -> String {
    let is_installing =
        operation.kind != OperationKind::Remove && operation.phase != Phase::RollingBack;
    if is_installing && Some(operation.release) == error.release {
        format!("kctl operation abort {}", operation.id)
    } else {
        format!("kctl operation status -w {}", operation.id)
    }
}

/// Finds the revision of configurations that probably caused the error. That is the last one before
/// the error, if it configures the plugin and is newer than the plugin's own last change.
fn find_suspect_revision<'a>(
    group: &'a Group,
    plugin_history: &[Revision],
    error: &LuaError,
    began_at: Timestamp,
) -> Option<&'a ConfigRevision> {
    let revision = group
        .configs
        .revisions
        .iter()
        .rfind(|revision| revision.at <= began_at.plus_ms(CLOCK_MARGIN_MS))?;
    if !revision.plugins.contains(&error.plugin) {
        return None;
    }
    match plugin_history.last() {
        Some(plugin_change) if plugin_change.at >= revision.at => None,
        _ => Some(revision),
    }
}

/// The command that takes `revision` back, or that shows the history if no undo fits.
fn suggest_config_undo(group: &Group, revision: &ConfigRevision) -> SuggestedCommand {
    if revision.undo_to.is_some() {
        // Undoing an undo would restore what was taken back.
        return SuggestedCommand::new("config history");
    }
    if Some(revision) == group.configs.newest() {
        return SuggestedCommand::new("config undo");
    }
    if revision.number == 1 {
        // There is no earlier revision that `--to` could name.
        return SuggestedCommand::new("config history");
    }
    SuggestedCommand::new("config undo")
        .arg("--to")
        .arg(revision.number - 1)
}

/// The command that takes back the last change of a plugin.
fn format_plugin_undo(plugin: &str, history: &[Revision], group: &GroupName) -> Option<String> {
    let (last, earlier) = history.split_last()?;
    let was_installed_before = earlier.last().is_some_and(|former| !former.is_removal());
    let subcommand = if last.is_removal() || was_installed_before {
        "plugin undo"
    } else {
        // A first install, or one after a removal, has no release to return to.
        "plugin remove"
    };

    let command = SuggestedCommand::new(subcommand).arg(plugin);
    let command = match &last.target {
        Target::AllNodes => command.all_nodes(),
        Target::Nodes(nodes) => nodes.iter().fold(command, SuggestedCommand::node),
    };
    Some(command.group(group).to_string())
}
