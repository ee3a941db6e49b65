//! One node that has a change: what it has measured since, and what is worse there.
//!
//! An agent counts requests by one source, and learns their statuses (`answers`) from another, so
//! the two numbers may differ.

mod judge;

use std::ops::Range;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic::{LuaError, WATCH_MS};
use kctl_state::state::model::ClusterState;

use super::node_traffic::NodeTraffic;
use super::verdict::finding::TrafficFinding;
use super::verdict::routes::NodeRoutes;

pub(super) use judge::judge;

/// A node that has the change. All times are on the leader's clock.
#[derive(Clone, Debug)]
pub struct ChangedNode<'a> {
    pub traffic: NodeTraffic<'a>,
    /// Agents report the routes of the change under this key.
    pub(super) key: String,
    /// `None` unless the agent reports on those routes.
    pub(super) routes: Option<NodeRoutes<'a>>,
    /// From this time on, some of Kong's workers may have the change.
    pub changed_at: Timestamp,
    /// The answers from this time on count against the change. It is later than `changed_at` if the
    /// earlier ones may have another cause.
    pub(super) counts_from: Timestamp,
    /// From this time on, all of Kong's workers have the change.
    pub(super) served_at: Timestamp,
    /// Gravest first. Empty if the traffic is not checked.
    pub(super) findings: Vec<TrafficFinding>,
    /// It is compared with nodes that did not get the change at the same time.
    pub(super) has_peers: bool,
    /// A node that this one is compared with has yet to report on the whole time of the watch.
    pub(super) has_lagging_peer: bool,
    /// The number of another change whose harm hides the effects of this one for now.
    pub(super) hidden_by: Option<u32>,
}

impl<'a> ChangedNode<'a> {
    pub(super) fn new(
        traffic: NodeTraffic<'a>,
        key: String,
        changed_at: Timestamp,
        served_at: Timestamp,
    ) -> Self {
        Self {
            traffic,
            routes: traffic.select_routes(&key),
            key,
            changed_at,
            counts_from: changed_at,
            served_at,
            findings: Vec::new(),
            has_peers: false,
            has_lagging_peer: false,
            hidden_by: None,
        }
    }

    pub(super) fn since_change(&self) -> Counts {
        self.traffic.history.since(self.counts_from)
    }

    /// Counts all requests of the node since the change.
    pub(super) fn count_requests(&self) -> u64 {
        let counts = self.since_change();
        counts.requests.max(counts.answers())
    }

    /// Whether the node has traffic by which to judge the change. Traffic just before the change
    /// counts too, because a harmful change may keep requests from ending.
    pub(super) fn is_busy(&self, now: Timestamp) -> bool {
        let traffic = self.traffic;
        traffic.is_fresh(now)
            && (traffic.report.busy || traffic.had_steady_traffic(self.changed_at))
    }

    /// Whether the agent has seen all that happened since the change.
    pub(super) fn has_complete_counts(&self) -> bool {
        self.traffic.covers(self.changed_at)
    }

    /// Whether the statuses of the requests since the change are known, or of a fair sample.
    pub(super) fn has_statuses(&self) -> bool {
        let report = self.traffic.report;
        let counts = self.since_change();
        let can_read_statuses = report.blind_spots.statuses.is_none();
        // A buffered access log lags behind, so any answer from it is enough.
        if report.are_statuses_delayed && can_read_statuses {
            return counts.answers() > 0;
        }
        // Otherwise at least half of the requests need a status.
        2 * counts.answers() >= counts.requests
    }

    /// Whether the agent could assign the answers to routes.
    pub(super) fn counts_by_route(&self) -> bool {
        self.has_statuses() && self.routes.is_some_and(|routes| routes.are_known())
    }

    /// Whether a busy node's agent has yet to find the routes of the change.
    pub(super) fn is_looking_up_routes(&self, now: Timestamp) -> bool {
        self.routes.is_none() && self.is_busy(now)
    }

    /// Whether the watch must go on because the counts have a gap since the change, as after a
    /// restart of the agent. The node may then only seem idle, because its counts are lost or its
    /// clients have yet to return. So it is watched for the whole [`WATCH_MS`], and, if it is known
    /// to have clients, until one of their requests succeeds.
    pub(super) fn needs_requests_after_gap(&self, watched_ms: u64) -> bool {
        let history = self.traffic.history;
        let gap_end = self.traffic.complete_since();
        if gap_end <= self.changed_at || Mutant::RestartForgetsChange.is_planted() {
            return false;
        }
        let has_clients = history.since(Timestamp(0)).requests > 0;
        let has_success_after_gap = history.since(gap_end.max(self.served_at)).successes > 0;
        watched_ms < WATCH_MS || (has_clients && !has_success_after_gap)
    }

    /// The recent periods in which this node ran a change that was then rolled back or undone.
    pub(super) fn list_reverted_effects(&self, state: &ClusterState) -> Vec<Range<Timestamp>> {
        self.traffic.list_reverted_effects(state, self.changed_at)
    }

    /// Quotes the most frequent relevant line that plugins have logged since the change, as a
    /// clause to append to a message; empty if there is none. The quote has only the words that all
    /// such log entries share, so it reveals nothing of a single request.
    pub(super) fn quote_log(&self, is_relevant: impl Fn(&LuaError) -> bool) -> String {
        let lines = self.traffic.report.logged.iter();
        let most_frequent = lines
            .filter(|line| {
                is_relevant(line) && self.traffic.has_logged_since(line, self.changed_at)
            })
            .max_by_key(|line| line.count);
        let Some(line) = most_frequent else {
            return String::new();
        };
        let words = line.pattern.trim_end();
        format!(
            "; {} logs: {}:{}: {words}",
            line.plugin, line.file, line.line
        )
    }
}
