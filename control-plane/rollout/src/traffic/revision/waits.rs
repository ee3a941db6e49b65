//! The reasons for which the watch of a revision goes on. Each `check_` method returns one, if any.
//!
//! A revision is *served* once all of Kong's workers use it. Only *busy* nodes, which get requests,
//! are waited for after that.

use kctl_protocol::codes::Code;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{WATCH_MS, WATCH_REQUESTS};
use kctl_state::state::configs::ConfigRevision;
use kctl_state::state::operation::TrafficCheck;

use super::{OpenWatch, causes_undo};
use crate::database;
use crate::fleet::Liveness;
use crate::propagation::{check_propagation, wait_for_workers};
use crate::traffic::judged_node::{JudgedNode, find_need_on_routes};
use crate::traffic::node_traffic::NodeTraffic;
use crate::traffic::ongoing::MAX_LATENESS_MS;
use crate::traffic::verdict::finding::{Finding, Harm};
use crate::traffic::watch::{BRIEF_WATCH_MS, Need, WatchLength, WatchTime};
use crate::waiting::WaitingOn;

/// A watch waits at most this long for a node or its database.
pub(super) const MAX_OUTAGE_MS: u64 = 300_000;
/// Errors have ended after this long without one.
const ERROR_FREE_MS: u64 = 1_000;

impl OpenWatch<'_> {
    /// Waits for the nodes' first reports after an election. Without them, a new leader does not
    /// know whether there is traffic.
    pub(super) fn check_nodes_reported(&self) -> Option<WaitingOn> {
        if self.now.since(self.fleet.leader_since) >= WATCH_MS {
            return None;
        }
        let is_report_missing = self
            .state
            .nodes_of(self.group)
            .any(|(node, _)| self.fleet.liveness(node, self.now) == Liveness::Unknown);
        is_report_missing.then(|| WaitingOn {
            node: None,
            reason: Code::IN_PROGRESS,
            message: "the nodes are about to report".into(),
            since: self.written_at,
        })
    }

    /// A node gets the revision from its database, so the watch waits during an outage.
    pub(super) fn check_database(&self) -> Option<WaitingOn> {
        let outage = self.find_outage()?;
        // The limit counts from the write, or from the start of an outage that is older.
        let counted_from = outage.since.min(self.written_at);
        (self.now.since(counted_from) < MAX_OUTAGE_MS).then_some(outage)
    }

    /// Waits until the workers of the busy nodes have the revision, and then those of idle nodes.
    pub(super) fn check_served(&self) -> Option<WaitingOn> {
        if self.now < self.group_served_at() {
            return Some(wait_for_workers(self.written_at, self.config_delay_ms()));
        }
        // Idle nodes, too, need time to learn what one node has written to their database.
        check_propagation(
            self.state,
            self.fleet,
            self.now,
            self.group,
            self.writer,
            self.written_at,
        )
    }

    /// An overloaded Kong takes longer than its settings say. After an undo that shows, because the
    /// errors of the plugin go on.
    pub(super) fn check_errors_ended(&self, revision: &ConfigRevision) -> Option<WaitingOn> {
        let deadline = self.group_served_at().plus_ms(MAX_LATENESS_MS);
        if !revision.is_undo() || self.now >= deadline {
            return None;
        }
        let plugins = self
            .state
            .groups
            .get(self.group)?
            .configs
            .list_edited_plugins(revision);
        let still_throws = |node: &NodeTraffic<'_>| {
            let errors = node
                .report
                .errors
                .iter()
                .filter(|error| plugins.contains(error.plugin.as_str()));
            errors
                .filter_map(|error| error.ongoing)
                .any(|(_, latest_at)| node.report.timeline.until.since(latest_at) < ERROR_FREE_MS)
        };
        let limit_ms = deadline.since(self.written_at);
        self.busy_nodes
            .iter()
            .any(still_throws)
            .then(|| wait_for_workers(self.written_at, limit_ms))
    }

    pub(super) fn check_traffic(&self, nodes: &[JudgedNode<'_>]) -> Option<WaitingOn> {
        let time = WatchTime::new(
            self.state,
            self.group,
            self.max_watch_ms,
            self.group_served_at(),
            self.now,
        );
        if time.is_over() {
            return None;
        }
        let need = self
            .find_need_on_nodes(nodes)
            .max(self.find_need_on_routes(nodes, time))?;
        Some(time.wait_for(&need, None))
    }

    /// Waits for at most [`WATCH_MS`] after `served_at`. Unless harm is suspected, the wait ends
    /// earlier: once the busy nodes have served enough requests, or have served for long enough.
    fn find_need_on_nodes(&self, nodes: &[JudgedNode<'_>]) -> Option<Need> {
        let served_at = self.group_served_at();
        let is_overdue = self.now >= served_at.plus_ms(WATCH_MS);
        if self.check == TrafficCheck::Off || self.busy_nodes.is_empty() || is_overdue {
            return None;
        }

        let is_harm_suspected = nodes
            .iter()
            .flat_map(|node| &node.findings)
            .any(Finding::awaits_node);
        let has_seen_enough =
            self.has_watched_long_enough(nodes, served_at) || self.has_enough_requests(served_at);
        if !has_seen_enough {
            return Some(Need::Requests);
        }
        is_harm_suspected.then_some(Need::Proof)
    }

    /// Whether the reports of all busy nodes reach to the end of the watch.
    fn has_watched_long_enough(&self, nodes: &[JudgedNode<'_>], served_at: Timestamp) -> bool {
        let has_blind_node = nodes
            .iter()
            .any(|node| node.traffic.is_busy(self.changed_at, self.now) && !node.counts_by_route());
        let remaining_ms = if has_blind_node {
            // Most workers had the revision well before `served_at`, so the delay counts as watched
            // time.
            WATCH_MS
                .saturating_sub(self.config_delay_ms())
                .max(BRIEF_WATCH_MS)
        } else {
            BRIEF_WATCH_MS
        };
        let end = served_at.plus_ms(remaining_ms);
        self.busy_nodes.iter().all(|node| node.history.until >= end)
    }

    fn has_enough_requests(&self, served_at: Timestamp) -> bool {
        let requests: u64 = self
            .busy_nodes
            .iter()
            .map(|node| node.history.since(served_at).requests)
            .sum();
        requests >= WATCH_REQUESTS
    }

    /// Waits for the requests that are coming on the revision's routes, but only if harm could
    /// still undo the revision, or make it a problem.
    fn find_need_on_routes(&self, nodes: &[JudgedNode<'_>], time: WatchTime) -> Option<Need> {
        if self.check != TrafficCheck::Enforce || !self.has_routes {
            return None;
        }
        let is_relevant = |harm| self.awaits_proof_of(harm);
        find_need_on_routes(self.state, nodes, &[], WatchLength::Full, time, is_relevant)
    }

    fn awaits_proof_of(&self, harm: Harm) -> bool {
        causes_undo(harm) || (self.checks_denials && harm == Harm::Rejections)
    }

    pub(super) fn find_outage(&self) -> Option<WaitingOn> {
        self.busy_nodes
            .iter()
            .find_map(|traffic| database::check_outage(self.fleet, traffic.node, self.now))
    }

    /// When all workers of the busy nodes have the revision. The delay starts over after an outage
    /// of the database.
    fn group_served_at(&self) -> Timestamp {
        // The later of the write and the last time that a node lost or regained its database.
        let readable_at = self
            .busy_nodes
            .iter()
            .filter_map(|traffic| self.fleet.reports.get(traffic.node))
            .map(|report| report.database_changed_at)
            .fold(self.written_at, Timestamp::max);
        let outage_deadline = self.written_at.plus_ms(MAX_OUTAGE_MS);
        readable_at
            .min(outage_deadline)
            .plus_ms(self.config_delay_ms())
    }

    /// How long the slowest busy node takes to use a configuration that is in its database.
    fn config_delay_ms(&self) -> u64 {
        self.busy_nodes
            .iter()
            .map(|node| {
                node.find_served_at(self.written_at, self.writer)
                    .since(self.written_at)
            })
            .max()
            .unwrap_or_default()
    }
}
