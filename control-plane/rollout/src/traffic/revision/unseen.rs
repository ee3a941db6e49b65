//! Keeps the watch of a revision open while faults keep it from seeing any node's traffic.
//!
//! A revision cannot pause as an operation does, because all nodes have it already. So its watch
//! waits until a node shows its traffic again, or until a newer revision comes.

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;

use super::OpenWatch;
use super::waits::MAX_OUTAGE_MS;
use crate::traffic::judged_node::JudgedNode;
use crate::traffic::node_traffic::{MAX_REPORT_AGE_MS, NodeTraffic};
use crate::traffic::watch::{Need, WatchTime};
use crate::waiting::WaitingOn;

impl OpenWatch<'_> {
    pub(super) fn check_unseen(&self, nodes: &[JudgedNode<'_>]) -> Option<WaitingOn> {
        let has_seen_traffic = self
            .busy_nodes
            .iter()
            .any(|node| node.covers(self.changed_at) && self.find_absence(node.node).is_none());
        if has_seen_traffic || !self.can_undo() || !self.has_routes {
            return None;
        }
        let (blind, seeing): (Vec<_>, Vec<_>) = nodes
            .iter()
            .filter(|node| self.find_absence(node.traffic.node).is_none())
            .partition(|node| node.traffic.report.log_fault.is_some());
        if let Some(waiting) = seeing.iter().find_map(|node| self.check_restarted(node)) {
            return Some(waiting);
        }
        if seeing
            .iter()
            .any(|node| node.traffic.is_busy(self.changed_at, self.now))
        {
            return None;
        }
        blind
            .iter()
            .find_map(|node| self.check_blind(node))
            .or_else(|| self.check_away())
    }

    /// Watches a node again after a gap in its counts.
    fn check_restarted(&self, node: &JudgedNode<'_>) -> Option<WaitingOn> {
        let started_at = node.served_at.max(node.traffic.complete_since());
        let time = WatchTime::new(
            self.state,
            self.group,
            self.max_watch_ms,
            started_at,
            self.now,
        );
        let is_harm_suspected = node.findings.iter().any(|finding| finding.awaits_route());
        let has_gap = !node.traffic.covers(self.changed_at);
        let needs_more = node.needs_requests_after_gap(time) || (has_gap && is_harm_suspected);
        (needs_more && !time.is_over()).then(|| time.wait_for(&Need::Requests, None))
    }

    fn check_blind(&self, node: &JudgedNode<'_>) -> Option<WaitingOn> {
        let NodeTraffic {
            node: name, report, ..
        } = node.traffic;
        // If Kong answers the agent, its counter tells that the node is idle.
        let counts = node.traffic.history.since(self.changed_at);
        if (counts.readings > 0 && counts.requests == 0) || Mutant::BlindWavePasses.is_planted() {
            return None;
        }
        let fault = report.log_fault.as_ref()?;
        Some(WaitingOn {
            node: Some(name.clone()),
            reason: Code::TRAFFIC_UNSEEN,
            message: format!("Kong has the change, but kctl cannot check it on {name}: {fault}"),
            since: self.written_at,
        })
    }

    /// Waits for a node that may have had traffic, and went away after the change.
    fn check_away(&self) -> Option<WaitingOn> {
        if self.now.since(self.written_at) >= MAX_OUTAGE_MS {
            return None;
        }
        let measured = NodeTraffic::of_serving_nodes(self.state, self.fleet, self.group);
        let own = self.state.nodes_of(self.group).map(|(node, _)| node);
        let mut nodes = own.chain(measured.iter().map(|traffic| traffic.node));
        nodes.find_map(|node| {
            let since = self.find_absence(node)?;
            let has_left_before = self.changed_at.since(since) > MAX_REPORT_AGE_MS;
            let was_idle = NodeTraffic::of(self.fleet, node).is_some_and(|traffic| {
                traffic.covers(self.changed_at) && !traffic.had_steady_traffic(self.changed_at)
            });
            (self.state.is_staying(node) && !has_left_before && !was_idle).then(|| WaitingOn {
                node: Some(node.clone()),
                reason: Code::NODE_NOT_REPORTED,
                message: format!(
                    "Kong has the change, but {node} has stopped reporting its traffic"
                ),
                since,
            })
        })
    }

    /// Since when the node's agent is silent, or its Kong does not run.
    fn find_absence(&self, node: &NodeId) -> Option<Timestamp> {
        let last_seen = self.fleet.last_seen(node);
        let Some(report) = self.fleet.reports.get(node) else {
            return Some(last_seen);
        };
        let traffic = NodeTraffic::of(self.fleet, node);
        // A busy node reports often, so its silence shows sooner than in its liveness.
        let is_overdue =
            traffic.is_some_and(|traffic| traffic.report.busy && !traffic.is_fresh(self.now));
        // An agent connects before it has looked at its spec, or at any traffic.
        let is_starting = report.status.spec_hash.is_empty();
        (is_overdue || is_starting || !self.fleet.is_kong_running(node, self.now))
            .then(|| report.unhealthy_since.unwrap_or(last_seen))
    }
}
