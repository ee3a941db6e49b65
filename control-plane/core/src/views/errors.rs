//! Views of uncaught plugin errors and of other harm, with the command that undoes the change before them.

use kctl_shared::attention::{UNDO, group_flag};
use kctl_shared::codes::Code;
use kctl_shared::name::{GroupName, NodeId, PluginName};
use kctl_shared::plural;
use kctl_shared::proto::v1;
use kctl_shared::spec::{NodeStatus, StepWord};
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::LuaError;

use super::ViewSources;
use crate::rollout::traffic::witness::Witness;
use crate::rollout::traffic::{self, code_of, later};
use crate::state::history::Revision;
use crate::state::model::{Group, Target};
use crate::state::operation::{OperationKind, Phase};

/// Milliseconds by which the time of an error may be off: agents sample their logs, and clocks differ.
const MARGIN_MS: u64 = 3_000;
/// Agents report errors that go on more often than this many milliseconds.
const REPORTED_MS: u64 = 8_000;
/// New workers that have not had an error within so many milliseconds count as free of it.
const RELOADED_MS: u64 = 1_000;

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
        if let Some(why) = unreadable.filter(|_| !status.plugins.is_empty()) {
            let message =
                format!("kctl cannot read the error log, so it sees no errors of plugins: {why}");
            view.conditions.push(v1::Condition {
                code: Code::ERROR_LOG_UNREADABLE.into(),
                message,
            });
        }

        for error in traffic::errors(status) {
            let managed = status
                .plugins
                .iter()
                .find(|(name, _)| name.as_str() == error.plugin);
            let loaded = managed.and_then(|(_, plugin)| plugin.loaded.as_ref());
            let Some(record) = self.state.groups.get(group) else {
                return;
            };
            if loaded.map(|release| release.digest) != error.release {
                continue;
            }

            let began = self.ongoing_since(node, group, error);
            let managed = managed.map(|(name, _)| name);
            view.errors.push(v1::PluginErrorView {
                plugin: error.plugin.clone(),
                version: loaded
                    .map(|release| release.version.clone())
                    .unwrap_or_default(),
                message: error.message(),
                count: error.count,
                is_exit: error.is_exit,
                ongoing: began.is_some(),
                fix: began
                    .and_then(|at| self.undo(group, record, managed, error, at))
                    .unwrap_or_default(),
            });
            if began.is_some() {
                mark(view, error);
            }
        }
    }

    /// Adds what else harms the node's clients.
    pub(super) fn add_harm(&self, node: &NodeId, group: &GroupName, view: &mut v1::NodeView) {
        for harm in later::harm(self.state, self.fleet, node, self.now) {
            let undo = self
                .undo_last(group)
                .map(|command| format!("{UNDO}{command}"))
                .unwrap_or_default();
            view.conditions.push(v1::Condition {
                code: harm.code.into(),
                message: harm.message + &undo,
            });
        }
    }

    /// The command that undoes the group's last change, if that is recent and was not undone.
    fn undo_last(&self, name: &GroupName) -> Option<String> {
        let group = self.state.groups.get(name)?;
        if let Some(operation) = self.state.live_operations().find(|o| o.group == *name) {
            return (operation.phase != Phase::RollingBack)
                .then(|| format!("kctl operation abort {}", operation.id));
        }

        let flag = group_flag(name.as_str());
        let failed = later::restored_at(self.state, name, 0).map(|at| (at, None, None));
        let configured = group
            .configs
            .newest()
            .map(|r| (r.at, r.undo_to, Some(format!("kctl config undo{flag}"))));
        let installed = group.history.iter().filter_map(|(plugin, history)| {
            history.last().map(|last| {
                (
                    last.at,
                    last.undo_to,
                    undo_plugin(plugin.as_str(), history, &flag),
                )
            })
        });
        let (at, undo_to, command) = installed
            .chain(configured)
            .chain(failed)
            .max_by_key(|(at, ..)| *at)?;
        command.filter(|_| undo_to.is_none() && self.now.since(at) < later::AFTER_CHANGE_MS)
    }

    /// When the errors began, unless they have ended: by time, with a change of configurations, a rollback or a reload.
    fn ongoing_since(
        &self,
        node: &NodeId,
        group: &GroupName,
        error: &LuaError,
    ) -> Option<Timestamp> {
        let (first, latest) = error.ongoing?;
        let is_cured = self
            .state
            .groups
            .get(group)?
            .configs
            .newest()
            .is_some_and(|change| {
                first < change.at
                    && change.applied.is_some()
                    && self.now.since(latest.max(change.at)) > REPORTED_MS
            });

        let is_over = Witness::of(self.fleet, node).is_some_and(|witness| {
            let restored = later::restored_at(self.state, group, witness.traffic.config_delay_ms);
            let has_ended = |at: Timestamp, wait_ms| {
                witness.time(latest) <= at && at.plus_ms(wait_ms) <= self.now
            };
            restored.is_some_and(|at| has_ended(at, 0))
                || witness
                    .history
                    .reloads()
                    .next()
                    .is_some_and(|at| has_ended(at, RELOADED_MS))
        });
        (!is_cured && !is_over).then_some(first)
    }

    /// The command that undoes kctl's last change of the plugin or its configurations before `began`.
    fn undo(
        &self,
        name: &GroupName,
        group: &Group,
        managed: Option<&PluginName>,
        error: &LuaError,
        began: Timestamp,
    ) -> Option<String> {
        if let Some(operation) = managed.and_then(|plugin| self.state.operation_on(name, plugin)) {
            let brings_it = operation.kind != OperationKind::Remove
                && operation.phase != Phase::RollingBack
                && Some(operation.release) == error.release;
            return Some(format!(
                "kctl operation {} {}",
                if brings_it { "abort" } else { "status -w" },
                operation.id
            ));
        }

        let flag = group_flag(name.as_str());
        let history = managed
            .and_then(|plugin| group.history.get(plugin))
            .map_or(&[][..], Vec::as_slice);
        let configured = group
            .configs
            .revisions
            .iter()
            .rev()
            .find(|revision| revision.at <= began.plus_ms(MARGIN_MS));
        let configured = configured.filter(|revision| {
            revision.plugins.contains(&error.plugin)
                && history
                    .last()
                    .is_none_or(|install| install.at < revision.at)
        });
        if let Some(revision) = configured {
            return Some(match revision.number {
                // Undoing an undo would restore what was taken back.
                _ if revision.undo_to.is_some() => format!("kctl config history{flag}"),
                _ if Some(revision) == group.configs.newest() => format!("kctl config undo{flag}"),
                1 => format!("kctl config history{flag}"),
                number => format!("kctl config undo --to {}{flag}", number - 1),
            });
        }

        undo_plugin(&error.plugin, history, &flag)
    }
}

/// The command that takes back the last change of a plugin. `flag` names its group.
fn undo_plugin(plugin: &str, history: &[Revision], flag: &str) -> Option<String> {
    let (last, earlier) = history.split_last()?;
    let can_undo = last.is_removal() || earlier.last().is_some_and(|former| !former.is_removal());
    let target = match &last.target {
        Target::AllNodes => " --all-nodes".into(),
        Target::Nodes(nodes) => nodes
            .iter()
            .map(|node| format!(" --node {node}"))
            .collect::<String>(),
    };
    Some(format!(
        "kctl plugin {} {plugin}{target}{flag}",
        if can_undo { "undo" } else { "remove" }
    ))
}

/// Shows an ongoing error as a condition of the node and as the state of its plugin.
fn mark(view: &mut v1::NodeView, error: &LuaError) {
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
    });
    if let Some(plugin) = view
        .plugins
        .iter_mut()
        .find(|p| p.name == error.plugin && p.state == StepWord::Healthy)
    {
        (plugin.state, plugin.code, plugin.message) = ("throwing".into(), code.into(), message);
    }
}
