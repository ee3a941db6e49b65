//! What the leader knows about the agents: their latest reports, whether they are alive, and which
//! of them it rejects.
//!
//! The [`Fleet`] is a pure view of the leader's inventory. It is not replicated, so a new leader
//! starts with an empty one, and gives the agents a grace period to report.
//!
//! An agent talks to the leader over one gRPC stream, and counts its starts in `boot`. It may write
//! plugin configurations to Kong only while it has a lease.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod rejection;
mod report;

use std::collections::BTreeMap;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::node_state::NodeState;
use kctl_protocol::spec::{Grant, KongState, NodeStatus, PluginStatus};
use kctl_protocol::time::Timestamp;
use kctl_state::state::ClusterState;
use kctl_state::state::model::Node;

use super::changes::{DueStep, StepAttempt};
use super::failed_starts::FailedStarts;
use super::lease::{LEASE_MARGIN_MS, LEASE_MS};
use super::route_watches::tells_of_open_watch;

pub use self::rejection::{RejectReason, RejectedAgent, find_reject_reason};
pub use self::report::{AgentBuild, AgentReport, ReportInterner};

/// After this long without a sign of life, a node is named as a reason to wait.
pub const SUSPECT_MS: u64 = 10_000;
/// After this long without a sign of life, a node counts as unreachable.
pub const LOST_MS: u64 = 15_000;
/// How long after an election a node that has not reported yet counts as unknown rather than lost.
pub const GRACE_MS: u64 = 30_000;
/// If a stream ends this soon after a sign of life, the agent has closed it. After a network
/// failure, a stream takes ten seconds to time out.
const HANG_UP_MS: u64 = 8_000;
/// How long the leader remembers a rejected agent of an unknown node, so that a person can approve
/// it.
const REMEMBER_REJECTED_MS: u64 = 3_600_000;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Fleet {
    pub reports: BTreeMap<NodeId, AgentReport>,
    /// When this leader took over. It knows no earlier reports.
    pub leader_since: Timestamp,
    /// Nodes whose agents are rejected until a person approves them.
    pub refused: BTreeMap<NodeId, RejectedAgent>,
    /// When a second copy of a connected agent last tried to connect, which it does every few
    /// seconds.
    pub clones: BTreeMap<NodeId, Timestamp>,
    pub failed_starts: FailedStarts,
    pub attempts: BTreeMap<DueStep, StepAttempt>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The agent has given a recent sign of life.
    Live,
    /// Silent for [`SUSPECT_MS`].
    Suspect,
    /// Silent for [`LOST_MS`], or without a report after the grace period.
    Lost,
    /// No report since this leader took over, and the grace period is not over.
    Unknown,
}

impl From<Liveness> for NodeState {
    fn from(liveness: Liveness) -> Self {
        match liveness {
            Liveness::Live => Self::Live,
            Liveness::Suspect => Self::Suspect,
            Liveness::Lost => Self::Lost,
            Liveness::Unknown => Self::Unknown,
        }
    }
}

impl Fleet {
    pub fn liveness(&self, node: &NodeId, now: Timestamp) -> Liveness {
        self.liveness_of(self.reports.get(node), now)
    }

    /// Like [`Fleet::liveness`], for the node that sent this report.
    pub fn liveness_of(&self, report: Option<&AgentReport>, now: Timestamp) -> Liveness {
        match report {
            None if now.since(self.leader_since) < GRACE_MS => Liveness::Unknown,
            None => Liveness::Lost,
            Some(report) => match now.since(report.last_seen) {
                age if age < SUSPECT_MS => Liveness::Live,
                age if age < LOST_MS => Liveness::Suspect,
                _ => Liveness::Lost,
            },
        }
    }

    /// Whether the node has not reported only because this leader is new.
    pub(crate) fn is_reconnecting(&self, node: &NodeId, now: Timestamp) -> bool {
        !self.reports.contains_key(node) && now.since(self.leader_since) < SUSPECT_MS
    }

    /// Whether the agents have had time to report to this leader, so that silence may fail a node.
    pub(crate) fn is_grace_over(&self, now: Timestamp) -> bool {
        now.since(self.leader_since) > GRACE_MS
    }

    /// Whether the node's agent is live and reports a running Kong.
    pub fn is_kong_running(&self, node: &NodeId, now: Timestamp) -> bool {
        self.liveness(node, now) == Liveness::Live
            && self
                .status(node)
                .is_some_and(|status| status.kong.state == KongState::Running)
    }

    /// Given an ephemeral node that the caller has found silent, tells whether it has probably
    /// ended. Otherwise its Kong may still serve behind a network failure.
    pub fn is_absent(&self, node: &NodeId) -> bool {
        let Some(report) = self.reports.get(node) else {
            // The node may have stopped before this leader took over.
            return true;
        };
        let has_hung_up = report
            .closed_at
            .is_some_and(|at| at.since(report.last_seen) < HANG_UP_MS);
        // A supervised agent runs in Kong's container, so its end means Kong's end.
        has_hung_up && report.build.is_supervised
    }

    /// Whether two copies of the node's agent run.
    pub fn is_cloned(&self, node: &NodeId, now: Timestamp) -> bool {
        self.clones
            .get(node)
            .is_some_and(|last_attempt| now.since(*last_attempt) < LOST_MS)
    }

    pub fn status(&self, node: &NodeId) -> Option<&NodeStatus> {
        self.reports.get(node).map(|report| &report.status)
    }

    /// The node's status of `plugin`, if it quotes `grant`: the log position of the request that
    /// the caller waits for. A status about another request proves nothing.
    pub fn answer(
        &self,
        node: &NodeId,
        plugin: &PluginName,
        grant: Grant,
    ) -> Option<&PluginStatus> {
        self.status(node)?
            .plugins
            .get(plugin)
            .filter(|status| status.grant == grant)
    }

    /// Last sign of life, or the leader's start when there was none.
    pub fn last_seen(&self, node: &NodeId) -> Timestamp {
        self.last_seen_of(self.reports.get(node))
    }

    /// Like [`Fleet::last_seen`], for the node that sent this report.
    pub fn last_seen_of(&self, report: Option<&AgentReport>) -> Timestamp {
        report.map_or(self.leader_since, |report| report.last_seen)
    }

    /// Until when the node may still write to Kong under its lease. Without a report, assume that
    /// the former leader renewed the lease just before this one took over.
    pub fn busy_until(&self, node: &NodeId) -> Timestamp {
        let lease = self
            .reports
            .get(node)
            .map_or(self.leader_since.plus_ms(LEASE_MS), |report| {
                report.lease_until
            });
        lease.plus_ms(LEASE_MARGIN_MS)
    }

    /// Drops what is known about nodes that have left the cluster, once no decision needs it.
    pub fn prune(&mut self, state: &ClusterState, now: Timestamp) {
        self.reports.retain(|node, report| {
            state.nodes.contains_key(node)
                || now.since(report.last_seen) < LOST_MS
                || tells_of_open_watch(state, report)
        });
        self.refused.retain(|node, agent| {
            state.nodes.contains_key(node)
                || now.since(agent.last_attempt_at) < REMEMBER_REJECTED_MS
        });
        self.clones
            .retain(|_, last_attempt| now.since(*last_attempt) < LOST_MS);
        self.attempts
            .retain(|step, _| step.find_change(state).is_some());
    }

    /// Whether the node can compare and write plugin configurations now.
    pub fn can_write_configs(&self, node: &NodeId, now: Timestamp) -> bool {
        self.can_use_admin_api(node, now)
            && self.status(node).is_some_and(|status| status.configures)
    }

    /// Whether the node can work on Kong's Admin API now.
    pub fn can_use_admin_api(&self, node: &NodeId, now: Timestamp) -> bool {
        self.liveness(node, now) == Liveness::Live
            && !self.is_cloned(node, now)
            && self.status(node).is_some_and(|status| {
                status.kong.state == KongState::Running && status.kong.has_admin_api
            })
    }
}

/// `report`, if it came from the agent start that is currently registered. Earlier ones prove
/// nothing.
pub(crate) fn current_report<'a>(
    record: Option<&Node>,
    report: Option<&'a AgentReport>,
) -> Option<&'a AgentReport> {
    let boot = record?.boot;
    report.filter(|report| report.boot == boot || Mutant::NoIncarnationCheck.is_planted())
}
