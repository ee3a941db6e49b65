//! One node's traffic report on the leader's clock.
//!
//! The report's timeline has the node's counts of requests and errors in short slices of time. An
//! agent reports times by its own clock. The leader aligns the two clocks by taking the end of the
//! timeline to be the moment at which it arrived.

mod memory;
mod side_effects;

use std::collections::BTreeMap;
use std::ops::Range;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::routes::WatchedRoutes;
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, History};
use kctl_protocol::traffic::TrafficReport;
use kctl_state::state::configs::Configs;
use kctl_state::state::model::{ClusterState, Group};

use super::reverts;
use super::verdict::routes::{NodeRoutes, TestedRequests, convert_to_node_time};
use crate::fleet::Fleet;

/// An older report is stale: a node that has traffic sends reports more often.
pub(crate) const MAX_REPORT_AGE_MS: u64 = 4_500;
/// A peer, another node to compare a changed one with, must have had a request within this time.
const MAX_PEER_IDLE_MS: u64 = 30_000;
/// More peers add nothing to a comparison.
const MAX_PEERS: usize = 16;
/// A node had steady traffic if it had requests in two consecutive windows of this length.
const STEADY_WINDOW_MS: u64 = 3_000;
/// Errors and reverted changes no longer matter if they ended this long before a change.
const QUIET_MS: u64 = 600_000;

/// The latest measurements of one node.
#[derive(Clone, Copy, Debug)]
pub struct NodeTraffic<'a> {
    pub node: &'a NodeId,
    /// Its times are on the node's clock.
    pub report: &'a TrafficReport,
    /// The report's timeline on the leader's clock.
    pub history: History<'a>,
    /// When the agent last connected, or ended a silence; on the leader's clock.
    pub(super) returned_at: Timestamp,
    is_hybrid: bool,
    /// The part of the report's `config_delay_ms` in which Kong waits to poll its database.
    poll_ms: u64,
}

impl<'a> NodeTraffic<'a> {
    /// Returns `None` if the node's agent has measured nothing.
    pub fn of(fleet: &'a Fleet, node: &NodeId) -> Option<Self> {
        let (node, agent) = fleet.reports.get_key_value(node)?;
        let report = agent.status.traffic.as_ref()?;
        if report.timeline.slices.is_empty() {
            return None;
        }
        Some(Self {
            node,
            report,
            history: report.timeline.ending_at(agent.measured_at),
            returned_at: agent.returned_at,
            is_hybrid: !agent.status.kong.cluster.is_empty(),
            poll_ms: agent.status.kong.poll_ms,
        })
    }

    /// The nodes that serve a group's configurations: its own, and its data planes in other groups.
    pub fn of_serving_nodes(
        state: &'a ClusterState,
        fleet: &'a Fleet,
        group: &GroupName,
    ) -> Vec<Self> {
        let cluster = state
            .nodes_of(group)
            .find_map(|(node, _)| hybrid_cluster(fleet, node));
        state
            .nodes
            .iter()
            .filter(|(node, record)| {
                record.group == *group
                    || (cluster.is_some() && hybrid_cluster(fleet, node) == cluster)
            })
            .filter_map(|(node, _)| Self::of(fleet, node))
            .collect()
    }

    /// Selects up to [`MAX_PEERS`] of `nodes` that have traffic now, to compare a changed node
    /// with.
    pub(super) fn select_peers(nodes: impl Iterator<Item = Self>, now: Timestamp) -> Vec<Self> {
        nodes
            .filter(|peer| peer.is_fresh(now) && peer.history.last(MAX_PEER_IDLE_MS).requests > 0)
            .take(MAX_PEERS)
            .collect()
    }

    pub fn is_fresh(&self, now: Timestamp) -> bool {
        now.since(self.history.until) < MAX_REPORT_AGE_MS
    }

    /// Since when the agent has counted without a gap, such as a restart; on the leader's clock.
    pub fn complete_since(&self) -> Timestamp {
        self.leader_time(self.report.complete_since)
    }

    /// Whether the agent has seen all that happened since `time`.
    pub fn covers(&self, time: Timestamp) -> bool {
        let is_complete = self.complete_since() <= time && self.report.log_fault.is_none();
        is_complete || Mutant::RestartForgetsChange.is_planted()
    }

    /// Sums the answers within `times` for the whole node, for all routes under `key` together (see
    /// [`Self::routes`]), and for each of those routes that the report lists.
    pub(super) fn count_by_place(
        &self,
        key: &str,
        times: Range<Timestamp>,
    ) -> BTreeMap<TestedRequests, Counts> {
        let on_node = self.history.up_to(times.end).since(times.start);
        let mut counts = BTreeMap::from([(TestedRequests::Node, on_node)]);
        if let Some(watched) = self.routes(key) {
            let times = self.node_time(times.start)..self.node_time(times.end);
            let total = watched.total.between(times.clone());
            counts.insert(TestedRequests::Total, total.into());
            for (route_key, route) in &watched.listed {
                let on_route = route.series.between(times.clone());
                counts.insert(TestedRequests::Route(*route_key), on_route.into());
            }
        }
        counts
    }

    pub(super) fn had_steady_traffic(&self, at: Timestamp) -> bool {
        let end = at.min(self.history.until);
        let middle = end.minus_ms(STEADY_WINDOW_MS);
        let start = middle.minus_ms(STEADY_WINDOW_MS);
        self.history.between(middle..end).requests > 0
            && self.history.between(start..middle).requests > 0
    }

    /// From when all workers of the node use the configurations that `writer` wrote at
    /// `written_at`.
    pub(super) fn find_served_at(
        &self,
        written_at: Timestamp,
        writer: Option<&NodeId>,
    ) -> Timestamp {
        // A Kong learns of its own writes without a poll.
        let skipped_poll_ms = if writer == Some(self.node) {
            self.poll_ms
        } else {
            0
        };
        written_at.plus_ms(self.report.config_delay_ms.saturating_sub(skipped_poll_ms))
    }

    /// The traffic of the routes that a change affects. `key` is the name under which the leader
    /// has asked the agent to watch them.
    pub fn routes(&self, key: &str) -> Option<&'a WatchedRoutes> {
        self.select_routes(key).map(|routes| routes.watched)
    }

    pub(super) fn select_routes(&self, key: &str) -> Option<NodeRoutes<'a>> {
        NodeRoutes::of(self.report, key, self.history.until)
    }

    /// Lists the recent periods in which a change was in effect here that was later rolled back
    /// or undone. They do not show how the node normally serves its clients.
    pub(super) fn list_reverted_effects(
        &self,
        state: &ClusterState,
        changed_at: Timestamp,
    ) -> Vec<Range<Timestamp>> {
        let mut periods = Vec::from_iter(reverts::list_rolled_back_effects(state, self.node));
        let configs = self.list_configs(state);
        let revisions = configs.flat_map(reverts::list_undone_periods);
        // Kong serves a reverted revision of the configurations until it notices the revert.
        let delay_ms = self.report.config_delay_ms;
        periods.extend(revisions.map(|period| period.start..period.end.plus_ms(delay_ms)));
        periods
            .retain(|period| period.start < changed_at && changed_at.since(period.end) < QUIET_MS);
        periods
    }

    /// The configurations that may reach the node: those of its group or, in a hybrid cluster, of
    /// any group. Data planes may be in another group than their configurations.
    fn list_configs<'s>(&self, state: &'s ClusterState) -> impl Iterator<Item = &'s Configs> {
        self.list_groups(state).map(|(_, group)| &group.configs)
    }

    /// The groups of [`Self::list_configs`].
    pub(super) fn list_groups<'s>(
        &self,
        state: &'s ClusterState,
    ) -> impl Iterator<Item = (&'s GroupName, &'s Group)> {
        let own_group = state.nodes.get(self.node).map(|record| &record.group);
        let groups = state.groups.iter();
        groups.filter(move |(name, _)| self.is_hybrid || Some(*name) == own_group)
    }

    /// Converts a time of the node's clock to the leader's, capped at the end of the timeline.
    pub fn leader_time(&self, node_time: Timestamp) -> Timestamp {
        let age_ms = self.report.timeline.until.since(node_time);
        self.history.until.minus_ms(age_ms)
    }

    /// Converts a time of the leader's clock to the node's.
    pub fn node_time(&self, leader_time: Timestamp) -> Timestamp {
        convert_to_node_time(self.report, self.history.until, leader_time)
    }

    /// Like [`Self::leader_time`], but also for a time after the node's last measurement.
    pub fn uncapped_leader_time(&self, node_time: Timestamp) -> Timestamp {
        let beyond_timeline_ms = node_time.since(self.report.timeline.until);
        self.leader_time(node_time).plus_ms(beyond_timeline_ms)
    }
}

/// The hybrid Kong cluster that the node belongs to, if any.
pub(super) fn hybrid_cluster<'a>(fleet: &'a Fleet, node: &NodeId) -> Option<&'a str> {
    let cluster = fleet.status(node)?.kong.cluster.as_str();
    (!cluster.is_empty()).then_some(cluster)
}
