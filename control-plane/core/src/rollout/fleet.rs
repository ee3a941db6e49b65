//! What the leader knows about the agents: their latest reports, whether they are alive, and which
//! of them it rejects.
//!
//! The [`Fleet`] is a pure view of the leader's inventory. It is not replicated, so a new leader
//! starts with an empty one, and gives the agents a grace period to report.
//!
//! An agent identifies its *installation* by a random `nonce`, and counts its *starts* in `boot`.
//! It talks to the leader over one gRPC *stream*. An *entity task* tells an agent to scan, delete
//! or re-create a plugin's configurations in Kong, which it may do only while it has a lease.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use kctl_shared::certificate::CertificateReport;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::{GroupName, NodeId, PluginName};
use kctl_shared::node_state::NodeState;
use kctl_shared::spec::{Grant, KongLibraries, KongState, NodeStatus, PluginStatus};
use kctl_shared::time::Timestamp;

use super::failed_starts::FailedStarts;
use super::lease::{LEASE_MARGIN_MS, LEASE_MS};
use crate::state::ClusterState;
use crate::state::command::Command;
use crate::state::maintenance::{NodeChange, has_outdated_state, known_since};
use crate::state::model::Node;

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
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedAgent {
    pub why: RejectReason,
    /// Epoch of the cluster that the agent follows.
    pub epoch: u64,
    /// The agent's installation (`nonce`) and the number of its start (`boot`).
    pub nonce: String,
    pub boot: u64,
    pub group: GroupName,
    /// When the agent last tried to connect.
    pub since: Timestamp,
}

/// Why an agent is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// It follows a cluster of another epoch.
    Epoch,
    /// The node is registered with another installation of its agent.
    Installation,
    /// The node was decommissioned.
    Decommissioned,
    /// The agent's state is older than what its node was verified with, because an old copy was
    /// restored.
    RolledBack,
}

impl RejectReason {
    /// The error code that the agent gets.
    pub fn code(self) -> Code {
        match self {
            Self::Epoch => Code::EPOCH_CHANGED,
            Self::Installation => Code::NODE_ID_IN_USE,
            Self::Decommissioned => Code::NODE_DECOMMISSIONED,
            Self::RolledBack => Code::AGENT_ROLLED_BACK,
        }
    }
}

/// Why an agent that connects is not the one that is registered for the node, if so.
///
/// - `nonce`, `boot`: the agent's installation and the number of its start
/// - `generation`: the number of the spec that the agent follows
/// - `known_generation`: the newest generation that this leader knows the node followed
/// - `connected`: the node already has a stream
pub fn find_reject_reason(
    state: &ClusterState,
    node: &NodeId,
    nonce: &str,
    boot: u64,
    generation: u64,
    known_generation: u64,
    connected: bool,
) -> Option<RejectReason> {
    // A decommissioned installation may return only after a person has approved one of its starts.
    // A lower start number than that means that its state was restored from an old copy.
    if let Some(gone) = state
        .gone
        .get(node)
        .filter(|tombstone| tombstone.nonce == nonce)
    {
        let Some(approved_boot) = gone.let_in else {
            return Some(RejectReason::Decommissioned);
        };
        return (approved_boot > boot).then_some(RejectReason::RolledBack);
    }

    let existing = state.nodes.get(node)?;
    if existing.nonce != nonce {
        return Some(RejectReason::Installation);
    }
    if connected {
        // Two starts of one agent overlap. The leader's inventory keeps the later one.
        return None;
    }

    // Start numbers and generations only grow, so a lower one means that the agent has lost state.
    if boot < existing.boot {
        return Some(RejectReason::RolledBack);
    }
    if Mutant::OldStateAccepted.is_planted() {
        return None;
    }

    // Generations are log indexes. One from before this installation was accepted does not count.
    let accepted_at_index = existing.since.index;
    let is_behind_own_report =
        known_generation > accepted_at_index && generation < known_generation;
    let is_behind_verified_step = has_outdated_state(state, node, generation);
    (is_behind_own_report || is_behind_verified_step).then_some(RejectReason::RolledBack)
}

impl RejectedAgent {
    /// The command that approves the agent. `connected`: the node has a stream.
    ///
    /// # Errors
    /// `NODE_ID_IN_USE` while the installation that the node is registered with is connected.
    pub fn into_approval(
        self,
        state: &ClusterState,
        node: NodeId,
        connected: bool,
        reason: String,
    ) -> Result<Command, Fault> {
        if self.why == RejectReason::Epoch {
            return Ok(Command::ApproveNode {
                node,
                epoch: self.epoch,
                reason,
            });
        }
        if self.why == RejectReason::Installation && connected {
            let message = format!("the agent that node {node} is registered with is connected");
            return Err(Fault::new(Code::NODE_ID_IN_USE, message)
                .hint("stop that agent first, or give one of the two another node id"));
        }
        // This makes the approval void if another installation is accepted first.
        let since = Some(known_since(state, &node));
        let change = NodeChange::Readmit {
            nonce: self.nonce,
            boot: self.boot,
            since,
        };
        Ok(Command::ChangeNode {
            node,
            change,
            reason,
        })
    }
}

/// An agent's latest status, and what the leader has noted about the agent over time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AgentReport {
    pub status: NodeStatus,
    /// Number of the agent start that sent the report.
    pub boot: u64,
    /// Latest sign of life on the node's stream.
    pub last_seen: Timestamp,
    /// When the node's latest stream ended.
    pub closed_at: Option<Timestamp>,
    /// The end of the agent's lease for an entity task, assuming that the last renewal reached it.
    pub lease_until: Timestamp,
    /// Since when the entity task's scans have been empty.
    pub empty_since: Option<Timestamp>,
    /// Since when its Kong has been down or not ready. A database outage does not count.
    pub unhealthy_since: Option<Timestamp>,
    /// When its Kong last lost its database, or got it back.
    pub database_changed_at: Timestamp,
    /// When the newest traffic figures arrived, by this member's clock.
    pub measured_at: Timestamp,
    pub build: AgentBuild,
    pub certificate: Option<CertificateReport>,
    /// The Lua libraries that come with its Kong. Nodes with the same version of Kong share one
    /// copy.
    pub shipped: Option<Arc<KongLibraries>>,
    /// The version that its Kong reported last, while the status has none.
    pub former_kong_version: Option<Box<str>>,
}

/// The version of an agent, as it introduced itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AgentBuild {
    /// Shared: thousands of agents have the same.
    pub version: Arc<str>,
    /// The feature level that the agent announced. Agents of version 0.1.0 announce none.
    pub level: Option<Level>,
    /// The agent runs in Kong's container, so an agent that stays away means that Kong is not
    /// running.
    pub is_supervised: bool,
}

impl AgentReport {
    /// The agent's feature level. The two builds of 0.1.0 do not announce one, so it is inferred
    /// from their status. It is `None` until such an agent has sent a complete status.
    pub fn level(&self) -> Option<Level> {
        let supports_managed_configs = self.status.configures;
        let is_status_complete = !self.status.spec_hash.is_empty();
        if self.build.level.is_some() {
            self.build.level
        } else if supports_managed_configs {
            Some(Level::TWO)
        } else if is_status_complete {
            Some(Level::ONE)
        } else {
            None
        }
    }

    /// The last known version of the node's Kong. A status has none while the Admin API does not
    /// answer, as during a restart.
    pub fn kong_version(&self) -> &str {
        self.former_kong_version
            .as_deref()
            .unwrap_or(&self.status.kong.version)
    }

    /// Stores a new status, and since when the node's Kong has not been serving.
    pub fn set_status(&mut self, status: NodeStatus, now: Timestamp) {
        let has_database = status.database_outage().is_none();
        let had_database = self.status.database_outage().is_none();
        if has_database != had_database {
            self.database_changed_at = now;
        }

        // A Kong without its database is not ready, but that does not count as unhealthy.
        if has_database && !status.kong.is_healthy() {
            self.unhealthy_since.get_or_insert(now);
        } else {
            self.unhealthy_since = None;
        }

        self.former_kong_version = if status.kong.version.is_empty() {
            Some(self.kong_version().into())
        } else {
            None
        };

        if timeline_end(&status) != timeline_end(&self.status) {
            self.measured_at = now;
        }
        self.status = status;
    }
}

fn timeline_end(status: &NodeStatus) -> Option<Timestamp> {
    Some(status.traffic.as_ref()?.timeline.until)
}

/// Keeps one copy of equal reports: in a large fleet, most nodes report the same at any time.
#[derive(Debug, Default)]
pub struct ReportInterner<T = PluginStatuses>(VecDeque<Weak<T>>);

type PluginStatuses = BTreeMap<PluginName, PluginStatus>;

/// How many different reports are kept for comparison; during a rollout, nodes differ in a few ways
/// at once.
const MAX_INTERNED_REPORTS: usize = 16;

impl<T: PartialEq> ReportInterner<T> {
    /// The shared copy of an equal recent report if there is one, else the given report.
    pub fn share(&mut self, report: Arc<T>) -> Arc<T> {
        for index in 0..self.0.len() {
            if let Some(existing) = self.0[index].upgrade()
                && existing == report
            {
                // The latest report is the most likely one to come again.
                self.0.swap(0, index);
                return existing;
            }
        }
        self.0.push_front(Arc::downgrade(&report));
        self.0.truncate(MAX_INTERNED_REPORTS);
        report
    }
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

    /// Whether a silent ephemeral node has probably ended or not started yet. Otherwise its Kong
    /// may still serve behind a network failure.
    pub fn is_absent(&self, node: &NodeId) -> bool {
        let Some(report) = self.reports.get(node) else {
            // The node may have stopped before this leader took over.
            return true;
        };
        let has_hung_up = report
            .closed_at
            .is_some_and(|at| at.since(report.last_seen) < HANG_UP_MS);
        has_hung_up && report.build.is_supervised
    }

    /// See [`AgentReport::level`].
    pub fn level(&self, node: &NodeId) -> Option<Level> {
        self.reports.get(node)?.level()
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
            state.nodes.contains_key(node) || now.since(report.last_seen) < LOST_MS
        });
        self.refused.retain(|node, agent| {
            state.nodes.contains_key(node) || now.since(agent.since) < REMEMBER_REJECTED_MS
        });
        self.clones
            .retain(|_, last_attempt| now.since(*last_attempt) < LOST_MS);
    }

    /// Whether the node can compare and write plugin configurations now. Agents of older versions
    /// cannot.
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
