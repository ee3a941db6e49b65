//! Views of uncaught plugin errors, with the command that undoes the change before them.

use kctl_shared::attention::group_flag;
use kctl_shared::codes::Code;
use kctl_shared::name::{GroupName, PluginName};
use kctl_shared::proto::v1;
use kctl_shared::spec::NodeStatus;
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::LuaError;

use super::ViewSources;
use crate::rollout::traffic::{self, THROWS, summary};
use crate::state::model::{Group, Target};
use crate::state::operation::{OperationKind, Phase};

/// Milliseconds by which the time of an error may be off: agents sample their logs, and clocks differ.
const MARGIN_MS: u64 = 3_000;
/// Agents report errors that go on more often than this many milliseconds.
const REPORTED_MS: u64 = 8_000;

impl ViewSources<'_> {
    /// Adds the errors of the releases that the node runs to its view.
    pub(super) fn add_errors(&self, group: &GroupName, status: &NodeStatus, view: &mut v1::NodeView) {
        let unreadable = status.traffic.as_ref().and_then(|traffic| traffic.unreadable.as_ref());
        if let Some(why) = unreadable.filter(|_| !status.plugins.is_empty()) {
            let message = format!("kctl cannot read the error log, so it sees no errors of plugins: {why}");
            view.conditions.push(v1::Condition { code: Code::ERROR_LOG_UNREADABLE.into(), message });
        }

        for error in traffic::errors(status) {
            let managed = status.plugins.iter().find(|(name, _)| name.as_str() == error.plugin);
            let loaded = managed.and_then(|(_, plugin)| plugin.loaded.as_ref());
            let Some(record) = self.state.groups.get(group) else { return };
            if loaded.map(|release| release.digest) != error.release {
                continue;
            }

            let began = self.ongoing_since(record, error);
            let managed = managed.map(|(name, _)| name);
            view.errors.push(v1::PluginErrorView {
                plugin: error.plugin.clone(),
                version: loaded.map(|release| release.version.clone()).unwrap_or_default(),
                message: error.message(),
                count: error.count,
                ongoing: began.is_some(),
                fix: began.and_then(|at| self.undo(group, record, managed, error, at)).unwrap_or_default(),
            });
            if began.is_some() {
                mark(view, error);
            }
        }
    }

    /// When the errors began, unless they have ended: by time, or with a change of configurations.
    fn ongoing_since(&self, group: &Group, error: &LuaError) -> Option<Timestamp> {
        let (first, latest) = error.ongoing?;
        let is_cured = group.configs.newest().is_some_and(|change| {
            first < change.at
                && change.applied.is_some()
                && self.now.since(latest.max(change.at)) > REPORTED_MS
        });
        (!is_cured).then_some(first)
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
        let history = managed.and_then(|plugin| group.history.get(plugin)).map_or(&[][..], Vec::as_slice);
        let configured =
            group.configs.revisions.iter().rev().find(|revision| revision.at <= began.plus_ms(MARGIN_MS));
        let configured = configured.filter(|revision| {
            revision.plugins.contains(&error.plugin)
                && history.last().is_none_or(|install| install.at < revision.at)
        });
        if let Some(revision) = configured {
            return Some(match revision.number {
                _ if Some(revision) == group.configs.newest() => format!("kctl config undo{flag}"),
                1 => format!("kctl config history{flag}"),
                number => format!("kctl config undo --to {}{flag}", number - 1),
            });
        }

        let (install, earlier) = history.split_last()?;
        let verb = if earlier.last().is_some_and(|former| !former.is_removal()) { "undo" } else { "remove" };
        let target = match &install.target {
            Target::AllNodes => " --all-nodes".into(),
            Target::Nodes(nodes) => nodes.iter().map(|node| format!(" --node {node}")).collect::<String>(),
        };
        Some(format!("kctl plugin {verb} {}{target}{flag}", error.plugin))
    }
}

/// Shows an ongoing error as a condition of the node and as the state of its plugin.
fn mark(view: &mut v1::NodeView, error: &LuaError) {
    let message = format!("{}: {}", summary::count(error.count, "uncaught error"), error.message());
    view.conditions
        .push(v1::Condition { code: THROWS.into(), message: format!("{} had {message}", error.plugin) });
    if let Some(plugin) = view.plugins.iter_mut().find(|p| p.name == error.plugin && p.state == "healthy") {
        (plugin.state, plugin.code, plugin.message) = ("throwing".into(), THROWS.into(), message);
    }
}
