//! Decides which errors of plugins still occur on a node.
//!
//! An agent reports a series of errors for a minute after the last one. The leader ends the series
//! sooner if a change explains the silence.

use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::{NodeStatus, ReleaseRef};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::LuaError;
use kctl_state::state::configs::{ConfigRevision, Configs};
use kctl_state::state::model::{ClusterState, Group};

use super::lua_errors::plugin_errors;
use super::node_traffic::{NodeTraffic, hybrid_cluster};
use super::reverts;
use crate::fleet::Fleet;

/// An agent reports an ongoing error more often than this, so a longer silence shows its end.
const REPORT_INTERVAL_MS: u64 = 8_000;
/// New workers that have not had an error for this long count as free of it.
const CLEAN_AFTER_RELOAD_MS: u64 = 1_000;

/// An overloaded Kong serves a configuration up to this much later than its settings say.
pub(super) const MAX_LATENESS_MS: u64 = 5_000;

/// A series of one error. Its times are on the leader's clock, or on the node's if the agent
/// reports no measurements of traffic.
#[derive(Clone, Copy, Debug)]
pub struct ErrorSeries<'a> {
    pub node: &'a NodeId,
    pub error: &'a LuaError,
    pub first_at: Timestamp,
    pub latest_at: Timestamp,
    /// How long the node's workers need to get a configuration.
    pub config_delay_ms: u64,
}

/// The errors of the code that the node runs now, each with its release if kctl manages the plugin.
pub fn list_errors_of_loaded_code(
    status: &NodeStatus,
) -> impl Iterator<Item = (&LuaError, Option<&ReleaseRef>)> {
    plugin_errors(status).filter_map(|error| {
        let loaded = status
            .plugins
            .iter()
            .find(|(name, _)| name.as_str() == error.plugin)
            .and_then(|(_, plugin)| plugin.loaded.as_ref());
        (loaded.map(|release| release.digest) == error.release).then_some((error, loaded))
    })
}

/// Lists the errors that still occur on the node.
pub fn list<'a>(
    state: &ClusterState,
    fleet: &'a Fleet,
    node: &'a NodeId,
    now: Timestamp,
) -> Vec<ErrorSeries<'a>> {
    fleet
        .status(node)
        .into_iter()
        .flat_map(list_errors_of_loaded_code)
        .filter_map(|(error, _)| ErrorSeries::of(fleet, node, error))
        .filter(|series| !series.has_ended(state, fleet, now))
        .collect()
}

/// Whether the plugin throws on the node. It may be a bundled plugin.
pub fn is_throwing(
    state: &ClusterState,
    fleet: &Fleet,
    node: &NodeId,
    plugin: &str,
    now: Timestamp,
) -> bool {
    fleet
        .status(node)
        .into_iter()
        .flat_map(list_errors_of_loaded_code)
        .filter(|(error, _)| error.plugin == plugin)
        .filter_map(|(error, _)| ErrorSeries::of(fleet, node, error))
        .any(|series| !series.has_ended(state, fleet, now))
}

/// The groups whose configurations the node serves: its own, and that of its Kong control plane.
pub fn list_configuring_groups<'a>(
    state: &'a ClusterState,
    fleet: &Fleet,
    node: &NodeId,
) -> Vec<(&'a GroupName, &'a Group)> {
    let own_group = state.nodes.get(node).map(|record| &record.group);
    let cluster = hybrid_cluster(fleet, node);
    let mut groups = Vec::new();
    for (name, group) in &state.groups {
        let config_writer = group.configs.applier_node();
        let configured_cluster = config_writer.and_then(|writer| hybrid_cluster(fleet, writer));
        if Some(name) == own_group || (cluster.is_some() && configured_cluster == cluster) {
            groups.push((name, group));
        }
    }
    groups
}

/// From when all of Kong's workers use the revision, if that is known. The cluster records a
/// revision at `revision.at`, an agent writes it at `written_at`, and the workers get it last.
pub fn find_served_at(revision: &ConfigRevision, config_delay_ms: u64) -> Option<Timestamp> {
    let written_at = revision.watch.as_ref()?.written_at?;
    Some(written_at.plus_ms(config_delay_ms))
}

impl<'a> ErrorSeries<'a> {
    fn of(fleet: &Fleet, node: &'a NodeId, error: &'a LuaError) -> Option<Self> {
        let (first_at, latest_at) = error.ongoing?;
        let traffic = NodeTraffic::of(fleet, node);
        let to_leader_time = |at| traffic.map_or(at, |traffic| traffic.uncapped_leader_time(at));
        Some(Self {
            node,
            error,
            first_at: to_leader_time(first_at),
            latest_at: to_leader_time(latest_at),
            config_delay_ms: traffic.map_or(0, |traffic| traffic.report.config_delay_ms),
        })
    }

    /// Whether the errors began before the revision, and none has come since Kong serves it. The
    /// revision may then be their cure, but is not their cause.
    pub fn precedes(&self, revision: &ConfigRevision) -> bool {
        let served_at = find_served_at(revision, self.config_delay_ms)
            .unwrap_or_else(|| revision.at.plus_ms(self.config_delay_ms));
        self.first_at < revision.at && self.latest_at <= served_at
    }

    fn has_ended(&self, state: &ClusterState, fleet: &Fleet, now: Timestamp) -> bool {
        let groups = list_configuring_groups(state, fleet, self.node);
        let is_ended_by_revision = groups.iter().any(|(_, group)| {
            let mut revisions = group.configs.revisions.iter();
            revisions.any(|revision| self.is_ended_by_revision(&group.configs, revision, now))
        });
        is_ended_by_revision || self.is_ended_by_reload(fleet, now) || self.is_rolled_back(state)
    }

    /// Whether the errors have stopped, and this revision of configurations explains that.
    fn is_ended_by_revision(
        &self,
        configs: &Configs,
        revision: &ConfigRevision,
        now: Timestamp,
    ) -> bool {
        let served_at = find_served_at(revision, self.config_delay_ms);
        let served_at_latest = served_at.map_or(revision.at, |at| at.plus_ms(MAX_LATENESS_MS));
        let is_in_kong = revision.applied.is_some();
        let began_after_revision = served_at_latest < self.first_at;
        if !is_in_kong || began_after_revision {
            return false;
        }
        let is_related = self.is_related_to(configs, revision);
        let has_stayed_quiet = now.since(self.latest_at.max(revision.at)) > REPORT_INTERVAL_MS;

        // A related undo is expected to end the errors, so it counts as soon as Kong serves it.
        if is_related && revision.is_undo() {
            let has_ended_on_time = served_at.is_some_and(|at| self.latest_at <= at && at <= now);
            let has_ended_late = has_stayed_quiet && self.latest_at <= served_at_latest;
            if has_ended_on_time || has_ended_late {
                return true;
            }
        }

        // Otherwise the errors must be older than the revision, and must have stayed away. An
        // unrelated revision explains that only if they were still repeating when it was recorded.
        let was_still_repeating = self.first_at < self.latest_at && revision.at <= self.latest_at;
        self.first_at < revision.at && has_stayed_quiet && (is_related || was_still_repeating)
    }

    /// Whether the revision edits the plugin that throws, or replaces a harmful revision that may
    /// have caused the errors.
    fn is_related_to(&self, configs: &Configs, revision: &ConfigRevision) -> bool {
        let edited_plugins = configs.list_edited_plugins(revision);
        let replaces_cause = configs
            .revision_before(revision)
            .is_some_and(|former| former.harm().is_some() && former.at <= self.first_at);
        edited_plugins.contains(self.error.plugin.as_str()) || replaces_cause
    }

    /// Whether Kong has reloaded since the last error, and its new workers have stayed free of it.
    fn is_ended_by_reload(&self, fleet: &Fleet, now: Timestamp) -> bool {
        let Some(traffic) = NodeTraffic::of(fleet, self.node) else {
            return false;
        };
        // A node that gets requests may have had the error again since its last measurement. So
        // while it keeps reporting, count only the time that it has reported on.
        let known_until = if traffic.report.busy && traffic.is_fresh(now) {
            traffic.history.until
        } else {
            now
        };
        let last_reload = traffic.history.reloads().next();
        last_reload.is_some_and(|at| {
            self.latest_at <= at && at.plus_ms(CLEAN_AFTER_RELOAD_MS) <= known_until
        })
    }

    /// Whether the errors came and went with an operation that was rolled back.
    fn is_rolled_back(&self, state: &ClusterState) -> bool {
        reverts::list_rolled_back_runs(state, self.node)
            .any(|run| run.start <= self.first_at && self.latest_at <= run.end)
    }
}
