//! Adds uncaught plugin errors to the view of a node, and other *harm* to its clients: crashes,
//! growing memory, more 5xx or slower requests.
//!
//! An error is *ongoing* until it stops, or a later change ends it. For an ongoing error, and for
//! harm, the view suggests a command that undoes kctl's last change before it.

mod undo;

use kctl_core::state::configs::ConfigRevision;
use kctl_rollout::traffic::later;
use kctl_rollout::traffic::lua_errors::{code_of, plugin_errors};
use kctl_rollout::traffic::node_traffic::NodeTraffic;
use kctl_shared::attention::UNDO_SEPARATOR;
use kctl_shared::codes::Code;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::plural;
use kctl_shared::proto::v1;
use kctl_shared::spec::{NodeStatus, StepWord};
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::LuaError;

use crate::ViewSources;

/// An agent reports an ongoing error more often than this, so a longer silence shows its end.
const REPORT_INTERVAL_MS: u64 = 8_000;
/// New workers that have not had an error for this long count as free of it.
const CLEAN_AFTER_RELOAD_MS: u64 = 1_000;

impl ViewSources<'_> {
    /// Adds the errors of the releases that the node runs to its view.
    pub(super) fn add_errors(
        &self,
        node: &NodeId,
        group: &GroupName,
        status: &NodeStatus,
        view: &mut v1::NodeView,
    ) {
        warn_of_unreadable_log(status, view);

        let Some(record) = self.state.groups.get(group) else {
            return;
        };
        for error in plugin_errors(status) {
            let managed_plugin = status
                .plugins
                .iter()
                .find(|(name, _)| name.as_str() == error.plugin);
            let loaded = managed_plugin.and_then(|(_, plugin)| plugin.loaded.as_ref());
            // Skip the errors of former releases. A plugin that kctl does not manage has no digest
            // on either side, so its errors stay.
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

    /// When the error first occurred, if it is still ongoing. Returns `None` if the agent reports
    /// it as over, or if a revision of configurations, a rollback or a reload has ended it.
    fn ongoing_since(
        &self,
        node: &NodeId,
        group: &GroupName,
        error: &LuaError,
    ) -> Option<Timestamp> {
        let (first_at, latest_at) = error.ongoing?;
        let configs = &self.state.groups.get(group)?.configs;

        if let Some(revision) = configs.newest()
            && self.has_revision_ended_error(revision, first_at, latest_at)
        {
            return None;
        }
        if self.has_reverted_or_reloaded_since(node, group, latest_at) {
            return None;
        }
        Some(first_at)
    }

    /// Whether `revision`, a change of the group's plugin configurations, has ended an error that
    /// occurred from `first_at` to `latest_at`.
    fn has_revision_ended_error(
        &self,
        revision: &ConfigRevision,
        first_at: Timestamp,
        latest_at: Timestamp,
    ) -> bool {
        let has_reached_kong = revision.applied.is_some();
        let is_error_older = first_at < revision.at;
        let quiet_since = latest_at.max(revision.at);
        let has_stayed_quiet = self.now.since(quiet_since) > REPORT_INTERVAL_MS;
        has_reached_kong && is_error_older && has_stayed_quiet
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
}

fn warn_of_unreadable_log(status: &NodeStatus, view: &mut v1::NodeView) {
    if status.plugins.is_empty() {
        return;
    }
    if let Some(traffic) = &status.traffic
        && let Some(why) = &traffic.unreadable
    {
        let message =
            format!("kctl cannot read the error log, so it sees no errors of plugins: {why}");
        view.conditions.push(v1::Condition {
            code: Code::ERROR_LOG_UNREADABLE.into(),
            message,
            facts: None,
        });
    }
}

/// Shows an ongoing error as a condition of the node and as the state of its plugin.
fn mark_as_throwing(view: &mut v1::NodeView, error: &LuaError) {
    // For a plugin in Go, an exit of its plugin server counts as an error.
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
