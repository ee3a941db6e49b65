//! Adds uncaught plugin errors to the view of a node, and other *harm* to its clients: crashes,
//! growing memory, more 5xx or slower requests.
//!
//! An error is *ongoing* until it stops, or a later change ends it. For an ongoing error, and for
//! harm, the view suggests a command that undoes kctl's last change before it.

use kctl_core::rollout::traffic::later;
use kctl_core::rollout::traffic::lua_errors::{code_of, plugin_errors};
use kctl_core::rollout::traffic::node_traffic::NodeTraffic;
use kctl_core::state::configs::ConfigRevision;
use kctl_core::state::history::Revision;
use kctl_core::state::model::Group;
use kctl_core::state::operation::{OperationKind, Phase};
use kctl_core::state::target::Target;
use kctl_shared::attention::UNDO_SEPARATOR;
use kctl_shared::codes::Code;
use kctl_shared::name::{GroupName, NodeId, PluginName};
use kctl_shared::plural;
use kctl_shared::proto::v1;
use kctl_shared::spec::{NodeStatus, StepWord};
use kctl_shared::suggestion::SuggestedCommand;
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::LuaError;

use crate::ViewSources;

/// Milliseconds by which the time of an error may be off: agents sample their logs, and clocks
/// differ.
const CLOCK_MARGIN_MS: u64 = 3_000;
/// An agent reports an ongoing error more often than this.
const REPORT_INTERVAL_MS: u64 = 8_000;
/// New workers that have not had an error for this long count as free of it.
const CLEAN_AFTER_RELOAD_MS: u64 = 1_000;

/// A change that kctl made in a group.
struct PastChange {
    at: Timestamp,
    /// `None` if the change is itself an undo or a rollback, which kctl never suggests undoing.
    undo_command: Option<String>,
}

impl ViewSources<'_> {
    /// Adds the errors of the releases that the node runs to its view.
    pub(super) fn add_errors(
        &self,
        node: &NodeId,
        group: &GroupName,
        status: &NodeStatus,
        view: &mut v1::NodeView,
    ) {
        let unreadable = status
            .traffic
            .as_ref()
            .and_then(|traffic| traffic.unreadable.as_ref());
        if let Some(why) = unreadable
            && !status.plugins.is_empty()
        {
            let message =
                format!("kctl cannot read the error log, so it sees no errors of plugins: {why}");
            view.conditions.push(v1::Condition {
                code: Code::ERROR_LOG_UNREADABLE.into(),
                message,
                facts: None,
            });
        }

        let Some(record) = self.state.groups.get(group) else {
            return;
        };
        for error in plugin_errors(status) {
            let managed_plugin = status
                .plugins
                .iter()
                .find(|(name, _)| name.as_str() == error.plugin);
            let loaded = managed_plugin.and_then(|(_, plugin)| plugin.loaded.as_ref());
            // Agents also report the errors of former releases. For an unmanaged plugin, both sides
            // are `None`.
            if loaded.map(|release| release.digest) != error.release {
                continue;
            }

            let began_at = self.ongoing_since(node, group, error);
            let managed_name = managed_plugin.map(|(name, _)| name);
            view.errors.push(v1::PluginErrorView {
                plugin: error.plugin.clone(),
                version: loaded
                    .map(|release| release.version.clone())
                    .unwrap_or_default(),
                message: error.message(),
                count: error.count,
                is_exit: error.is_exit,
                ongoing: began_at.is_some(),
                fix: began_at
                    .and_then(|at| self.suggest_fix(group, record, managed_name, error, at))
                    .unwrap_or_default(),
            });
            if began_at.is_some() {
                mark_as_throwing(view, error);
            }
        }
    }

    /// Adds a condition for each kind of harm that the node shows.
    pub(super) fn add_harm(&self, node: &NodeId, group: &GroupName, view: &mut v1::NodeView) {
        for harm in later::find_harm(self.state, self.fleet, node, self.now) {
            let mut condition = v1::Condition::from(harm);
            if let Some(undo_command) = self.suggest_undo_of_last_change(group) {
                let symptom = condition.message;
                condition.message = format!("{symptom}{UNDO_SEPARATOR}{undo_command}");
                condition.facts = Some(v1::ProblemFacts {
                    undo_command,
                    symptom,
                    ..Default::default()
                });
            }
            view.conditions.push(condition);
        }
    }

    /// The command that undoes the group's last change, if that is recent and was not undone.
    fn suggest_undo_of_last_change(&self, name: &GroupName) -> Option<String> {
        let group = self.state.groups.get(name)?;
        if let Some(operation) = self
            .state
            .live_operations()
            .find(|operation| operation.group == *name && !operation.policy.rehearsal_only)
        {
            // A running operation is the last change. If it rolls back, it is being undone already.
            return (operation.phase != Phase::RollingBack)
                .then(|| format!("kctl operation abort {}", operation.id));
        }

        let mut changes = Vec::new();
        for (plugin, history) in &group.history {
            if let Some(last) = history.last() {
                let is_undo = last.undo_to.is_some();
                let undo_command = if is_undo {
                    None
                } else {
                    format_plugin_undo(plugin.as_str(), history, name)
                };
                changes.push(PastChange {
                    at: last.at,
                    undo_command,
                });
            }
        }
        if let Some(revision) = group.configs.newest() {
            let is_undo = revision.undo_to.is_some();
            let undo_command = if is_undo {
                None
            } else {
                Some(SuggestedCommand::new("config undo").group(name).to_string())
            };
            changes.push(PastChange {
                at: revision.at,
                undo_command,
            });
        }
        // A rollback is a change too. Take its own time, not the time at which a node notices it.
        let config_delay_ms = 0;
        if let Some(at) = later::find_last_revert(self.state, name, config_delay_ms) {
            changes.push(PastChange {
                at,
                undo_command: None,
            });
        }

        // Only the very last change is suggested. If that took something back, nothing is.
        let last_change = changes.into_iter().max_by_key(|change| change.at)?;
        if self.now.since(last_change.at) >= later::AFTER_CHANGE_MS {
            return None;
        }
        last_change.undo_command
    }

    /// When the error first occurred, if it is still ongoing. Returns `None` if the agent reports
    /// it as over, or if a revision of configurations, a rollback or a reload has ended it.
    fn ongoing_since(
        &self,
        node: &NodeId,
        group: &GroupName,
        error: &LuaError,
    ) -> Option<Timestamp> {
        let (first, latest) = error.ongoing?;

        // A newer revision of configurations has ended the error if no report has shown it since.
        let newest_revision = self.state.groups.get(group)?.configs.newest();
        let has_ended_with_revision = newest_revision.is_some_and(|revision| {
            let quiet_ms = self.now.since(latest.max(revision.at));
            first < revision.at && revision.applied.is_some() && quiet_ms > REPORT_INTERVAL_MS
        });
        if has_ended_with_revision || self.has_reverted_or_reloaded_since(node, group, latest) {
            return None;
        }
        Some(first)
    }

    /// Whether a rollback or a reload has taken effect since `node_time`, which is on the node's
    /// clock.
    fn has_reverted_or_reloaded_since(
        &self,
        node: &NodeId,
        group: &GroupName,
        node_time: Timestamp,
    ) -> bool {
        let Some(traffic) = NodeTraffic::of(self.fleet, node) else {
            return false;
        };
        let since = traffic.leader_time(node_time);
        let last_revert =
            later::find_last_revert(self.state, group, traffic.report.config_delay_ms);
        let last_reload = traffic.history.reloads().next();
        let has_reverted = last_revert.is_some_and(|at| since <= at && at <= self.now);
        let has_reloaded = last_reload
            .is_some_and(|at| since <= at && at.plus_ms(CLEAN_AFTER_RELOAD_MS) <= self.now);
        has_reverted || has_reloaded
    }

    /// The command that undoes kctl's last change of the plugin or its configurations before
    /// `began_at`.
    fn suggest_fix(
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
            let installs_faulty_release = operation.kind != OperationKind::Remove
                && operation.phase != Phase::RollingBack
                && Some(operation.release) == error.release;
            return Some(if installs_faulty_release {
                format!("kctl operation abort {}", operation.id)
            } else {
                format!("kctl operation status -w {}", operation.id)
            });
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
    let configures_plugin = revision.plugins.contains(&error.plugin);
    let is_newer_than_release = plugin_history
        .last()
        .is_none_or(|change| change.at < revision.at);
    (configures_plugin && is_newer_than_release).then_some(revision)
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
    // A first install, or one after a removal, has no release to return to.
    let can_undo = last.is_removal() || earlier.last().is_some_and(|former| !former.is_removal());
    let subcommand = if can_undo {
        "plugin undo"
    } else {
        "plugin remove"
    };

    let command = SuggestedCommand::new(subcommand).arg(plugin);
    let command = match &last.target {
        Target::AllNodes => command.all_nodes(),
        Target::Nodes(nodes) => nodes.iter().fold(command, SuggestedCommand::node),
    };
    Some(command.group(group).to_string())
}

/// Shows an ongoing error as a condition of the node and as the state of its plugin.
fn mark_as_throwing(view: &mut v1::NodeView, error: &LuaError) {
    let what = if error.is_exit {
        "exit"
    } else {
        "uncaught error"
    };
    let code = code_of(error);
    let message = format!("{}: {}", plural::count(error.count, what), error.message());
    view.conditions.push(v1::Condition {
        code: code.clone().into(),
        message: format!("{} had {message}", error.plugin),
        facts: None,
    });
    if let Some(plugin) = view
        .plugins
        .iter_mut()
        .find(|plugin| plugin.name == error.plugin && plugin.state == StepWord::Healthy)
    {
        plugin.state = "throwing".into();
        plugin.code = code.into();
        plugin.message = message;
    }
}
