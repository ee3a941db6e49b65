//! One node's traffic report on the leader's clock, and what it shows about a change.
//!
//! [`NodeTraffic::judge`] runs the statistics of [`verdict`] on the node's timeline. It also finds
//! *side effects*: uncaught errors that other plugins began to throw with the change.
//!
//! *Peers* are nodes with traffic that did not get the change. A *series* is a run of occurrences
//! of one error, which the agent reports by its first and its latest time. A change is *reverted*
//! if it was rolled back or undone.
//!
//! The *timeline* has the node's counts of requests and errors in short slices of time. An agent
//! reports times by its own clock. The leader aligns the two clocks by taking the end of the
//! timeline to be the moment at which it arrived.

use std::ops::Range;

use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::routes::WatchedRoutes;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{History, JUST_BEFORE_MS};
use kctl_shared::traffic::{LuaError, TrafficReport};

use super::judged_node::JudgedNode;
use super::verdict::change::Change;
use super::verdict::finding::{self, Certainty, Finding, Harm, Patience};
use super::verdict::routes::{NodeRoutes, RouteChange, convert_to_node_time, judge_routes};
use super::verdict::{self};
use super::{lua_errors, reverts};
use crate::rollout::fleet::Fleet;
use crate::state::model::ClusterState;

/// A node with traffic reports more often than this.
const MAX_REPORT_AGE_MS: u64 = 4_500;
/// A peer must have had a request within this time.
const MAX_PEER_IDLE_MS: u64 = 30_000;
/// More peers add nothing to a comparison.
const MAX_PEERS: usize = 16;
/// A node had steady traffic if it had requests in two consecutive windows of this length.
const STEADY_WINDOW_MS: u64 = 3_000;
/// An error is new if it did not occur for this long before a change.
const QUIET_MS: u64 = 600_000;
/// How long peers get to show the same error.
const PEER_ERROR_DELAY_MS: u64 = 1_000;
/// How long the errors of a change may go on after it was reverted.
const AFTERMATH_MS: u64 = 15_000;

/// The latest measurements of one node.
#[derive(Clone, Copy, Debug)]
pub struct NodeTraffic<'a> {
    pub node: &'a NodeId,
    /// Its times are on the node's clock.
    pub report: &'a TrafficReport,
    /// The report's timeline on the leader's clock.
    pub history: History<'a>,
    is_hybrid: bool,
}

/// A change, as one node meets it.
#[derive(Clone, Copy)]
pub(super) struct NodeChange<'a> {
    pub group: &'a GroupName,
    /// The key under which the agent reports its routes.
    pub key: &'a str,
    pub changed_at: Timestamp,
    /// Since when all requests meet the change.
    pub served_at: Timestamp,
}

/// The occurrences of an error that has not ended, on the leader's clock.
#[derive(Clone, Copy, Default)]
struct ErrorSeries {
    first: Timestamp,
    latest: Timestamp,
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

    /// Whether the node has traffic by which to judge a change. Traffic just before the change
    /// counts too, because a harmful change may keep requests from ending.
    pub fn is_busy(&self, changed_at: Timestamp, now: Timestamp) -> bool {
        self.is_fresh(now) && (self.report.busy || self.had_steady_traffic(changed_at))
    }

    fn had_steady_traffic(&self, at: Timestamp) -> bool {
        let end = at.min(self.history.until);
        let middle = end.minus_ms(STEADY_WINDOW_MS);
        let start = middle.minus_ms(STEADY_WINDOW_MS);
        self.history.between(middle..end).requests > 0
            && self.history.between(start..middle).requests > 0
    }

    /// The traffic of the routes that the agent reports under `key`.
    pub fn routes(&self, key: &str) -> Option<&'a WatchedRoutes> {
        self.select_routes(key).map(|routes| routes.watched)
    }

    fn select_routes(&self, key: &str) -> Option<NodeRoutes<'a>> {
        NodeRoutes::of(self.report, key, self.history.until)
    }

    /// Finds what is or may be worse here since a change. The `peers` did not get it at that time.
    pub(super) fn judge(
        &self,
        state: &ClusterState,
        change: NodeChange<'_>,
        peers: &[Self],
    ) -> JudgedNode<'a> {
        let NodeChange {
            group,
            key,
            changed_at,
            served_at,
        } = change;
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

        findings.extend(self.find_side_effect(state, group, changed_at, peers));
        let on_routes = self.judge_routes(state, change, peers);
        if self.do_routes_differ_from_node(change) {
            findings = locate_on_routes(findings, on_routes);
        } else {
            findings.extend(on_routes);
        }
        finding::sort_findings(&mut findings);
        JudgedNode {
            traffic: *self,
            routes: self.select_routes(key),
            changed_at,
            served_at,
            findings,
        }
    }

    /// Whether the routes' figures tell more than the node's: several changed routes had requests,
    /// or the changed routes gave less than half of the node's answers.
    fn do_routes_differ_from_node(&self, change: NodeChange<'_>) -> bool {
        let changed_at = self.node_time(change.changed_at);
        self.select_routes(change.key).is_some_and(|routes| {
            let answers = routes.all.since(changed_at).answers();
            let on_changed_routes = routes.watched.total.since(changed_at).answers();
            let is_minor_part = 2 * on_changed_routes < answers;
            routes.watched.listed.len() > 1 || is_minor_part
        })
    }

    fn judge_routes(
        &self,
        state: &ClusterState,
        change: NodeChange<'_>,
        peers: &[Self],
    ) -> Vec<Finding> {
        let Some(node) = self.select_routes(change.key) else {
            return Vec::new();
        };
        // Leave out a peer that cannot count by route, unless this node cannot either.
        let node_counts_by_route = node.watched.unknown.is_none();
        let peer_routes: Vec<_> = peers
            .iter()
            .filter_map(|peer| peer.select_routes(change.key))
            .filter(|peer| peer.watched.unknown.is_none() || !node_counts_by_route)
            .collect();
        let since_change = RouteChange {
            node,
            at: change.changed_at,
            from: change.changed_at,
            peers: &peer_routes,
            reverted: &self.list_reverted_effects(state, change.changed_at),
        };
        let mut findings = judge_routes(RouteChange {
            from: change.served_at,
            ..since_change
        });
        // Most workers get a configuration well before `served_at`, so harm may be clear sooner.
        if change.served_at > change.changed_at {
            findings.extend(
                judge_routes(since_change)
                    .into_iter()
                    .filter(Finding::is_clear),
            );
        }
        // Peers that do not count by route may have the same outage. Only their totals can tell.
        if peer_routes.is_empty() && !peers.is_empty() {
            for finding in &mut findings {
                if matches!(finding.harm, Harm::UpstreamErrors | Harm::Slowness) {
                    finding.certainty = finding.certainty.min(Certainty::Suspected);
                }
            }
        }
        findings
    }

    /// Lists when the changes that were reverted by `changed_at` may have answered requests here.
    pub(super) fn list_reverted_effects(
        &self,
        state: &ClusterState,
        changed_at: Timestamp,
    ) -> Vec<Range<Timestamp>> {
        let mut periods: Vec<_> = reverts::list_operations(state, self.node)
            .filter_map(|operation| reverts::find_effect_on(operation, self.node))
            .collect();
        let revisions = reverts::list_revisions(state, self.node, self.is_hybrid);
        let delay_ms = self.report.config_delay_ms;
        periods.extend(revisions.map(|period| period.start..period.end.plus_ms(delay_ms)));
        periods
            .retain(|period| period.start < changed_at && changed_at.since(period.end) < QUIET_MS);
        periods
    }

    /// Finds the most frequent error that began with the change, and that no peer has.
    fn find_side_effect(
        &self,
        state: &ClusterState,
        group: &GroupName,
        changed_at: Timestamp,
        peers: &[Self],
    ) -> Option<Finding> {
        let error = self
            .report
            .errors
            .iter()
            .filter(|error| lua_errors::has_plugin(error))
            // An operation on the faulty release itself deals with that release's errors.
            .filter(|error| !lua_errors::has_own_operation(state, group, error))
            .filter(|error| self.is_new_error(state, error, changed_at))
            .filter(|error| {
                !peers
                    .iter()
                    .any(|peer| peer.has_same_error(error, changed_at))
            })
            .max_by_key(|error| error.count)?;

        // After a fix, requests that used to fail early reach other plugins and their errors.
        if verdict::has_success_rate_risen(self.history, changed_at) {
            return None;
        }

        // The finding is clear only once every peer has had time to report the same error.
        let began_at = self.series(error).unwrap_or_default().first.max(changed_at);
        let due_on_peers = began_at.plus_ms(PEER_ERROR_DELAY_MS);
        let certainty = if peers.iter().all(|peer| peer.history.until >= due_on_peers) {
            Certainty::Clear
        } else {
            Certainty::Suspected
        };
        let figures = format!(
            "{} began to throw errors: {}",
            error.plugin,
            error.message()
        );
        Some(Finding {
            harm: Harm::Throws,
            certainty,
            patience: Patience::OfNode,
            figures,
        })
    }

    /// Quotes the most frequent relevant line that plugins have logged since `since`, as a clause
    /// to append to a message; empty if there is none. The quote has only the words that all such
    /// log entries share, so it reveals nothing of a single request.
    pub fn quote_log(&self, since: Timestamp, is_relevant: impl Fn(&LuaError) -> bool) -> String {
        let most_frequent = self
            .report
            .logged
            .iter()
            .filter(|line| is_relevant(line) && self.has_occurred_since(line, since))
            .max_by_key(|line| line.count);
        let Some(line) = most_frequent else {
            return String::new();
        };
        format!(
            "; {} logs: {}:{}: {}",
            line.plugin,
            line.file,
            line.line,
            line.pattern.trim_end()
        )
    }

    /// Whether the error began with the change.
    ///
    /// Occurrences during an earlier change that was reverted do not make it an old error.
    /// Otherwise the second try of a harmful change would pass.
    fn is_new_error(&self, state: &ClusterState, error: &LuaError, changed_at: Timestamp) -> bool {
        let Some(series) = self.series(error) else {
            return false;
        };
        let began_before_change = series.first < changed_at;
        if began_before_change && !self.has_resumed_after_revert(state, series, changed_at) {
            return false;
        }

        // The present series belongs to the change. But the error may have had an earlier series.
        let Some(earlier_at) = error.earlier.map(|at| self.leader_time(at)) else {
            return true;
        };
        let was_long_ago = changed_at.since(earlier_at) > QUIET_MS;
        was_long_ago
            || self
                .list_reverted_periods(state, changed_at)
                .any(|period| period.contains(&earlier_at))
    }

    /// Whether a series that began before the change is really two: one that a reverted change
    /// caused, and one that this change causes. The agent reports them as one if the second try
    /// follows within seconds.
    ///
    /// ```text
    /// changes   [ first try ]revert      [ second try, from `changed_at`
    /// errors      x x x x x x    pause     x x x x
    ///             ^ series.first                 ^ series.latest
    /// ```
    fn has_resumed_after_revert(
        &self,
        state: &ClusterState,
        series: ErrorSeries,
        changed_at: Timestamp,
    ) -> bool {
        let occurs_since_change = series.latest >= changed_at;
        if !occurs_since_change || !self.has_paused(series, changed_at) {
            return false;
        }

        let periods: Vec<_> = self.list_reverted_periods(state, changed_at).collect();
        let began_in_reverted_change = periods.iter().any(|period| period.contains(&series.first));
        let is_quick_second_try = periods.iter().any(|period| period.contains(&changed_at));
        began_in_reverted_change && is_quick_second_try
    }

    /// Whether the series has a gap, just before the change or later, in which the node served
    /// requests without any Lua error.
    fn has_paused(&self, series: ErrorSeries, changed_at: Timestamp) -> bool {
        let from = series.first.max(changed_at.minus_ms(JUST_BEFORE_MS));
        self.history
            .within(from..series.latest)
            .any(|slice| slice.counts.requests > 0 && slice.counts.lua_errors == 0)
    }

    /// Lists when the changes that were reverted by `changed_at` may have caused errors here: each
    /// from its start until [`AFTERMATH_MS`] after its revert.
    fn list_reverted_periods(
        &self,
        state: &ClusterState,
        changed_at: Timestamp,
    ) -> impl Iterator<Item = Range<Timestamp>> {
        reverts::list_operations(state, self.node)
            .filter_map(|operation| Some(operation.created_at..operation.finished_at?))
            .chain(reverts::list_revisions(state, self.node, self.is_hybrid))
            .filter(move |change| change.end <= changed_at)
            .map(|change| change.start..change.end.plus_ms(AFTERMATH_MS))
    }

    /// Whether this node has had an error at the same source line since `since`.
    fn has_same_error(&self, error: &LuaError, since: Timestamp) -> bool {
        self.report
            .errors
            .iter()
            .filter(|own| {
                own.plugin == error.plugin && own.file == error.file && own.line == error.line
            })
            .any(|own| self.has_occurred_since(own, since))
    }

    fn has_occurred_since(&self, error: &LuaError, since: Timestamp) -> bool {
        self.series(error)
            .is_some_and(|series| series.latest >= since)
    }

    fn series(&self, error: &LuaError) -> Option<ErrorSeries> {
        let (first, latest) = error.ongoing?;
        Some(ErrorSeries {
            first: self.leader_time(first),
            latest: self.leader_time(latest),
        })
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

/// Puts the findings on routes first, because they say where the harm is. The node's verdict may be
/// clear while the route's still needs more requests, so it quotes the route too.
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
fn hybrid_cluster<'a>(fleet: &'a Fleet, node: &NodeId) -> Option<&'a str> {
    let cluster = fleet.status(node)?.kong.cluster.as_str();
    (!cluster.is_empty()).then_some(cluster)
}
