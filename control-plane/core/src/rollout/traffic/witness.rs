//! A node's measurements on the leader's clock, and what they say about a change.

use std::ops::Range;

use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::spec::NodeStatus;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{History, JUST_BEFORE_MS};
use kctl_shared::traffic::{LuaError, TrafficReport};

use super::names_plugin;
use super::verdict::{self, Certainty, Change, Finding, Harm};
use crate::rollout::fleet::Fleet;
use crate::state::model::ClusterState;
use crate::state::operation::Phase;

/// A node with traffic reports more often than this many milliseconds.
const FRESH_MS: u64 = 4_500;
/// A node has traffic if it had a request in the last so many milliseconds.
const TRAFFIC_MS: u64 = 30_000;
/// A node had steady traffic if it had requests in two windows of this length.
const RHYTHM_MS: u64 = 3_000;
/// More nodes to compare with add nothing.
const MOST_OTHERS: usize = 16;
/// An error is new if it did not occur in so many milliseconds before a change.
const QUIET_MS: u64 = 600_000;
/// Time for other nodes to show the same error.
const ELSEWHERE_MS: u64 = 1_000;
/// Time for the errors of a change to end after it was taken back.
const AFTERMATH_MS: u64 = 15_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Witness<'a> {
    pub node: &'a NodeId,
    pub traffic: &'a TrafficReport,
    pub history: History<'a>,
}

impl<'a> Witness<'a> {
    /// `None` if the node's agent has measured nothing.
    pub fn of(fleet: &'a Fleet, node: &NodeId) -> Option<Self> {
        let (node, report) = fleet.reports.get_key_value(node)?;
        let traffic = report
            .status
            .traffic
            .as_ref()
            .filter(|traffic| !traffic.timeline.slices.is_empty())?;
        Some(Self {
            node,
            traffic,
            history: traffic.timeline.ending_at(report.measured_at),
        })
    }

    /// The nodes that serve the configurations of a group: its own, and its data planes in other groups.
    pub fn serving(state: &'a ClusterState, fleet: &'a Fleet, group: &GroupName) -> Vec<Self> {
        let cluster = |status: &'a NodeStatus| {
            Some(&status.kong.cluster).filter(|cluster| !cluster.is_empty())
        };
        let ours = state
            .nodes_of(group)
            .find_map(|(node, _)| cluster(fleet.status(node)?));
        let nodes = state.nodes.iter().filter(|(node, record)| {
            record.group == *group
                || (ours.is_some() && fleet.status(node).and_then(cluster) == ours)
        });
        nodes
            .filter_map(|(node, _)| Self::of(fleet, node))
            .collect()
    }

    /// Those of `nodes` that have traffic now.
    pub fn with_traffic(
        fleet: &'a Fleet,
        nodes: impl Iterator<Item = &'a NodeId>,
        now: Timestamp,
    ) -> Vec<Self> {
        let all = nodes.filter_map(|node| Self::of(fleet, node));
        all.filter(|w| w.is_fresh(now) && w.history.last(TRAFFIC_MS).requests > 0)
            .take(MOST_OTHERS)
            .collect()
    }

    pub fn is_fresh(&self, now: Timestamp) -> bool {
        now.since(self.history.until) < FRESH_MS
    }

    /// Whether a change at `at` meets traffic here. A change may keep requests from ending, so the time before it counts too.
    pub fn is_busy(&self, at: Timestamp, now: Timestamp) -> bool {
        let had_requests =
            |end: Timestamp| self.history.between(end.minus_ms(RHYTHM_MS)..end).requests > 0;
        let end = at.min(self.history.until);
        self.is_fresh(now)
            && (self.traffic.busy || (had_requests(end) && had_requests(end.minus_ms(RHYTHM_MS))))
    }

    /// What is or may be worse here since a change at `at`, gravest first.
    ///
    /// - `others`: nodes that did not get the change at that time
    /// - `may_cause`: whether an error can be a side effect of the change
    pub fn findings(
        &self,
        state: &ClusterState,
        at: Timestamp,
        others: &[Self],
        may_cause: impl Fn(&LuaError) -> bool,
    ) -> Vec<Finding> {
        let histories: Vec<_> = others.iter().map(|other| other.history).collect();
        let mut findings = verdict::judge(Change {
            node: self.history,
            at,
            from: at,
            others: &histories,
        });
        for crashes in findings
            .iter_mut()
            .filter(|finding| finding.harm == Harm::Crashes)
        {
            crashes.figures += &format!("; the last one exited {}", self.traffic.last_crash);
        }

        let begun = self
            .traffic
            .errors
            .iter()
            .filter(|e| names_plugin(e) && may_cause(e) && self.is_new(state, e, at));
        let is_shared = |error: &&LuaError| others.iter().any(|other| other.has(error, at));
        let worst = begun
            .filter(|error| !is_shared(error))
            .max_by_key(|error| error.count);
        findings.extend(
            worst
                .filter(|_| !verdict::mends(self.history, at))
                .map(|error| {
                    let known_by = self
                        .series(error)
                        .unwrap_or_default()
                        .0
                        .max(at)
                        .plus_ms(ELSEWHERE_MS);
                    let is_compared = histories.iter().all(|other| other.until >= known_by);
                    Finding {
                        harm: Harm::Throws,
                        certainty: if is_compared {
                            Certainty::Clear
                        } else {
                            Certainty::Suspected
                        },
                        figures: format!(
                            "{} began to throw errors: {}",
                            error.plugin,
                            error.message()
                        ),
                    }
                }),
        );
        findings.sort_by_key(|finding| finding.harm);
        findings
    }

    /// A clause with the line that these plugins have logged most since `at`; empty without one. It has only the words that
    /// all such entries share, so that none of a single request is in it.
    pub fn log_line(&self, at: Timestamp, is_meant: impl Fn(&LuaError) -> bool) -> String {
        let is_current =
            |line: &&LuaError| self.series(line).is_some_and(|(_, latest)| latest >= at);
        let lines = self
            .traffic
            .logged
            .iter()
            .filter(|line| is_meant(line))
            .filter(is_current);
        let Some(line) = lines.max_by_key(|line| line.count) else {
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

    /// Whether the error began after `at`. An earlier change that was taken back for it does not make it an old one.
    fn is_new(&self, state: &ClusterState, error: &LuaError, at: Timestamp) -> bool {
        let was_quiet = |earlier: Timestamp| {
            at.since(earlier) > QUIET_MS || was_taken_back(state, self.node, earlier, at)
        };
        self.series(error).is_some_and(|(first, latest)| {
            first >= at || self.has_returned(state, first..latest, at)
        }) && error.earlier.is_none_or(|e| was_quiet(self.time(e)))
    }

    /// Whether the errors had stopped when their change was taken back, and came again with the change at `at`. If that one
    /// follows within seconds, the agent reports both as one series.
    fn has_returned(&self, state: &ClusterState, series: Range<Timestamp>, at: Timestamp) -> bool {
        let mut slices = self
            .history
            .within(series.start.max(at.minus_ms(JUST_BEFORE_MS))..series.end);
        let had_stopped =
            slices.any(|slice| slice.counts.requests > 0 && slice.counts.lua_errors == 0);
        series.end >= at
            && had_stopped
            && was_taken_back(state, self.node, series.start, at)
            && was_taken_back(state, self.node, at, at)
    }

    /// Whether this node has had the same error since `at`.
    fn has(&self, error: &LuaError, at: Timestamp) -> bool {
        let same = self.traffic.errors.iter().filter(|own| {
            (&own.plugin, &own.file, own.line) == (&error.plugin, &error.file, error.line)
        });
        same.filter_map(|own| self.series(own))
            .any(|(_, latest)| latest >= at)
    }

    fn series(&self, error: &LuaError) -> Option<(Timestamp, Timestamp)> {
        error
            .ongoing
            .map(|(first, latest)| (self.time(first), self.time(latest)))
    }

    /// As [`Self::time`], also for a time after the node's last measurement.
    pub fn exact_time(&self, at: Timestamp) -> Timestamp {
        self.time(at).plus_ms(at.since(self.traffic.timeline.until))
    }

    /// A time of the node's clock on the leader's.
    pub fn time(&self, at: Timestamp) -> Timestamp {
        self.history
            .until
            .minus_ms(self.traffic.timeline.until.since(at))
    }
}

/// Whether `moment` lies in a change of the node's group that was taken back before `next`.
fn was_taken_back(state: &ClusterState, node: &NodeId, moment: Timestamp, next: Timestamp) -> bool {
    let Some(group) = state.nodes.get(node).map(|record| &record.group) else {
        return false;
    };
    let failed = state
        .operations
        .values()
        .filter(|o| o.group == *group && o.phase != Phase::Succeeded);
    let operations = failed.filter_map(|o| Some((o.created_at, o.finished_at?)));
    // Data planes may be in another group than their configurations.
    let pairs = state
        .groups
        .values()
        .flat_map(|group| group.configs.revisions.windows(2));
    let revisions = pairs
        .filter(|pair| pair[1].undo_to.is_some())
        .map(|pair| (pair[0].at, pair[1].at));
    operations.chain(revisions).any(|(began, ended)| {
        ended <= next && (began..ended.plus_ms(AFTERMATH_MS)).contains(&moment)
    })
}
