//! One node's traffic report on the leader's clock, and what it shows about a change.
//!
//! [`NodeTraffic::judge`] runs the statistics of [`verdict`] on the node's timeline. It also finds
//! *side effects*: uncaught errors that other plugins began to throw with the change.
//!
//! *Peers* are nodes with traffic that did not get the change. A change is *reverted* if it was
//! rolled back or undone. A finding is *clear* if the figures prove the harm.
//!
//! The *timeline* has the node's counts of requests and errors in short slices of time. An agent
//! reports times by its own clock. The leader aligns the two clocks by taking the end of the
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
use kctl_state::state::model::ClusterState;

use super::judged_node::JudgedNode;
use super::reverts;
use super::verdict;
use super::verdict::change::Change;
use super::verdict::finding::{self, Certainty, Finding, Harm};
use super::verdict::routes::{
    NodeRoutes, RouteChange, Subject, convert_to_node_time, judge_routes,
};
use crate::fleet::Fleet;

/// A node with traffic reports more often than this.
pub(super) const MAX_REPORT_AGE_MS: u64 = 4_500;
/// A peer must have had a request within this time.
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
    is_hybrid: bool,
    /// The part of the report's `config_delay_ms` in which Kong waits to poll its database.
    poll_ms: u64,
}

/// A change, as one node meets it.
#[derive(Clone, Copy)]
pub(super) struct NodeChange<'a> {
    pub group: &'a GroupName,
    /// Names the change in the agent's report, which has the traffic of the routes that it affects.
    pub key: &'a str,
    pub changed_at: Timestamp,
    /// Since when all requests meet the change.
    pub served_at: Timestamp,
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

    /// Selects up to [`MAX_PEERS`] of `nodes` that have traffic now.
    pub fn select_peers(
        fleet: &'a Fleet,
        nodes: impl Iterator<Item = &'a NodeId>,
        now: Timestamp,
    ) -> Vec<Self> {
        nodes
            .filter_map(|node| Self::of(fleet, node))
            .filter(|peer| peer.is_fresh(now) && peer.history.last(MAX_PEER_IDLE_MS).requests > 0)
            .take(MAX_PEERS)
            .collect()
    }

    pub fn is_fresh(&self, now: Timestamp) -> bool {
        now.since(self.history.until) < MAX_REPORT_AGE_MS
    }

    /// When the last gap in the counts ended, on the leader's clock.
    pub fn complete_since(&self) -> Timestamp {
        self.leader_time(self.report.complete_since)
    }

    /// Whether the agent has seen all that happened since `time`.
    pub fn covers(&self, time: Timestamp) -> bool {
        let is_complete = self.complete_since() <= time && self.report.log_fault.is_none();
        is_complete || Mutant::RestartForgetsChange.is_planted()
    }

    /// Sums the answers within `times`: of the whole node, and then of each subject that the report
    /// has for the change `key`.
    pub(super) fn count_by_subject(
        &self,
        key: &str,
        times: Range<Timestamp>,
    ) -> BTreeMap<Subject, Counts> {
        let on_node = self.history.up_to(times.end).since(times.start);
        let mut counts = BTreeMap::from([(Subject::Node, on_node)]);
        if let Some(watched) = self.routes(key) {
            let times = self.node_time(times.start)..self.node_time(times.end);
            counts.insert(Subject::Total, watched.total.between(times.clone()).into());
            for (key, route) in &watched.listed {
                counts.insert(
                    Subject::Route(*key),
                    route.series.between(times.clone()).into(),
                );
            }
        }
        counts
    }

    /// Whether the node has traffic by which to judge a change. Traffic just before the change
    /// counts too, because a harmful change may keep requests from ending.
    pub fn is_busy(&self, changed_at: Timestamp, now: Timestamp) -> bool {
        self.is_fresh(now) && (self.report.busy || self.had_steady_traffic(changed_at))
    }

    pub(super) fn had_steady_traffic(&self, at: Timestamp) -> bool {
        let end = at.min(self.history.until);
        let middle = end.minus_ms(STEADY_WINDOW_MS);
        let start = middle.minus_ms(STEADY_WINDOW_MS);
        self.history.between(middle..end).requests > 0
            && self.history.between(start..middle).requests > 0
    }

    /// From when all workers of the node use the configurations that `writer` wrote at `written_at`.
    pub(super) fn find_served_at(
        &self,
        written_at: Timestamp,
        writer: Option<&NodeId>,
    ) -> Timestamp {
        // A Kong learns of its own writes without a poll.
        let saved_ms = if writer == Some(self.node) {
            self.poll_ms
        } else {
            0
        };
        written_at.plus_ms(self.report.config_delay_ms.saturating_sub(saved_ms))
    }

    /// The traffic of the routes that the agent reports under `key`.
    pub fn routes(&self, key: &str) -> Option<&'a WatchedRoutes> {
        self.select_routes(key).map(|routes| routes.watched)
    }

    pub(super) fn select_routes(&self, key: &str) -> Option<NodeRoutes<'a>> {
        NodeRoutes::of(self.report, key, self.history.until)
    }

    /// Finds what is or may be worse here since a change. The `peers` did not get it at that time.
    pub(super) fn judge(
        &self,
        state: &ClusterState,
        change: NodeChange<'_>,
        peers: &[Self],
    ) -> JudgedNode<'a> {
        let mut findings = self.judge_whole_node(change.changed_at, peers);
        findings.extend(self.find_side_effect(state, change.group, change.changed_at, peers));
        let on_routes = self.judge_changed_routes(state, change, peers);
        // Both branches keep all findings. The more telling list goes first, to win ties below.
        if self.do_routes_tell_more_than_node(change) {
            findings = locate_on_routes(findings, on_routes);
        } else {
            findings.extend(on_routes);
        }
        finding::sort_findings(&mut findings);
        JudgedNode {
            traffic: *self,
            routes: self.select_routes(change.key),
            changed_at: change.changed_at,
            served_at: change.served_at,
            memory_growth: self.find_memory_growth(state),
            findings,
        }
    }

    fn judge_whole_node(&self, changed_at: Timestamp, peers: &[Self]) -> Vec<Finding> {
        let peer_histories: Vec<_> = peers.iter().map(|peer| peer.history).collect();
        let mut findings = verdict::judge(Change {
            node: self.history,
            at: changed_at,
            from: changed_at,
            peers: &peer_histories,
        });
        for finding in &mut findings {
            if finding.harm == Harm::Crashes {
                finding.figures += &format!("; the last one exited {}", self.report.last_crash);
            }
        }
        findings
    }

    /// Whether the routes' figures tell more than the node's: several changed routes had requests,
    /// or the changed routes gave less than half of the node's answers.
    fn do_routes_tell_more_than_node(&self, change: NodeChange<'_>) -> bool {
        let changed_at = self.node_time(change.changed_at);
        self.select_routes(change.key).is_some_and(|routes| {
            let answers = routes.all.since(changed_at).answers();
            let on_changed_routes = routes.watched.total.since(changed_at).answers();
            let is_minor_part = 2 * on_changed_routes < answers;
            let routes_with_requests = routes.watched.listed.len();
            routes_with_requests > 1 || is_minor_part
        })
    }

    fn judge_changed_routes(
        &self,
        state: &ClusterState,
        change: NodeChange<'_>,
        peers: &[Self],
    ) -> Vec<Finding> {
        let Some(node) = self.select_routes(change.key) else {
            return Vec::new();
        };
        let mut peer_routes: Vec<_> = peers
            .iter()
            .filter_map(|peer| peer.select_routes(change.key))
            .collect();
        if counts_by_route(&node) {
            peer_routes.retain(counts_by_route);
        }
        // The judge compares the answers before `at` with those since `from`.
        let since_change = RouteChange {
            node,
            at: change.changed_at,
            from: change.changed_at,
            peers: &peer_routes,
            reverted: &self.list_reverted_effects(state, change.changed_at),
        };
        let since_served = RouteChange {
            from: change.served_at,
            ..since_change
        };
        let mut findings = judge_routes(since_served);
        // Most workers get a configuration well before `served_at`, so harm may be clear sooner.
        if change.served_at > change.changed_at {
            let early_findings = judge_routes(since_change);
            findings.extend(early_findings.into_iter().filter(Finding::is_clear));
        }
        // There are peers, but none has figures by route. An upstream may be failing for them too.
        if peer_routes.is_empty() && !peers.is_empty() {
            doubt_possible_outages(&mut findings);
        }
        findings
    }

    /// Lists the recent periods in which a change was in effect here that was later reverted. They
    /// do not show how the node normally serves its clients.
    pub(super) fn list_reverted_effects(
        &self,
        state: &ClusterState,
        changed_at: Timestamp,
    ) -> Vec<Range<Timestamp>> {
        let mut periods: Vec<_> = reverts::list_operations(state, self.node)
            .filter_map(|operation| reverts::find_effect_on(operation, self.node))
            .collect();
        let revisions = reverts::list_revisions(state, self.node, self.is_hybrid);
        // Kong serves a reverted revision of the configurations until it notices the revert.
        let delay_ms = self.report.config_delay_ms;
        periods.extend(revisions.map(|period| period.start..period.end.plus_ms(delay_ms)));
        periods
            .retain(|period| period.start < changed_at && changed_at.since(period.end) < QUIET_MS);
        periods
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

/// Whether the agent can assign requests to routes. If not, `unknown` has the reason.
fn counts_by_route(routes: &NodeRoutes<'_>) -> bool {
    routes.watched.unknown.is_none()
}

/// Lowers the findings that an upstream's outage could cause to a suspicion.
fn doubt_possible_outages(findings: &mut [Finding]) {
    for finding in findings {
        if matches!(finding.harm, Harm::UpstreamErrors | Harm::Slowness) {
            finding.certainty = finding.certainty.min(Certainty::Suspected);
        }
    }
}

/// Merges both lists, with the findings on routes first, because they say where the harm is. If a
/// harm is clear on the node, but a route needs more requests to prove it, the node's finding
/// quotes that route's figures.
fn locate_on_routes(mut on_node: Vec<Finding>, mut on_routes: Vec<Finding>) -> Vec<Finding> {
    for finding in on_node.iter_mut().filter(|finding| finding.is_clear()) {
        if let Some(route) = on_routes
            .iter()
            .find(|route| route.harm == finding.harm && route.awaits_route())
        {
            finding.figures += &format!("; {}", route.figures);
        }
    }
    on_routes.extend(on_node);
    on_routes
}

/// The hybrid Kong cluster that the node belongs to, if any.
pub(super) fn hybrid_cluster<'a>(fleet: &'a Fleet, node: &NodeId) -> Option<&'a str> {
    let cluster = fleet.status(node)?.kong.cluster.as_str();
    (!cluster.is_empty()).then_some(cluster)
}
