//! The simulated control plane: one log, a leader, members that apply the log at their own pace,
//! and former leaders that still believe that they lead.
//!
//! Consensus is openraft's and is tested elsewhere. Here the log always works, but entries can
//! arrive late, from a former leader, or based on an outdated state. This is harsher than Raft
//! allows.
//!
//! Each agent has a stream (a *session*) to a member. It sends status reports, and receives its
//! *spec*, the node's desired state. The member keeps the reports in its *inventory*, which is not
//! replicated.

use std::collections::BTreeMap;

use kctl_inventory::{Inventory, SessionHandle};
use kctl_protocol::format::Format;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::{NodeSpec, NodeStatus};
use kctl_protocol::time::Timestamp;
use kctl_rollout::changes::DueStep;
use kctl_rollout::ephemeral::{Arrival, Newcomer, decide_arrival};
use kctl_rollout::fleet::{RejectReason, RejectedAgent, find_reject_reason};
use kctl_state::desired::node_spec;
use kctl_state::state::clock::ClockReading;
use kctl_state::state::ephemeral::EphemeralAgent;
use kctl_state::state::operation::NodeVerdict;
use kctl_state::state::{ClusterState, Command, LogStamp, apply, plan_registration};
use kctl_views::ViewSources;

use super::invariants::Violation;

/// How long a former leader renews leases. It loses its majority before another member leads, and
/// notices that within an election timeout.
const DEPOSITION_NOTICE_MS: u64 = 2_000;

/// A member of the control plane, with the product's own state and inventory.
#[derive(Debug)]
pub struct Member {
    /// The number of log entries that it has applied.
    pub applied: usize,
    pub state: ClusterState,
    pub inventory: Inventory,
    /// The member believes that it leads.
    pub leads: bool,
    /// When another member became the leader.
    pub deposed_at: Option<Timestamp>,
    /// How far its copy of the cluster's clock is ahead. The product never lets that happen, so
    /// this is harsher than it.
    pub ahead_ms: u64,
    pub clock_reading: ClockReading,
    /// How far its wall clock is ahead of the true time, which is its steady clock.
    pub wall_lead_ms: i64,
    /// The steps that its last plan has named.
    pub due_steps: Vec<DueStep>,
    pub sessions: BTreeMap<NodeId, ServerSession>,
    /// The id of the proposal with its last plan. It makes no new plan while that is outstanding.
    pub planning: Option<u64>,
    /// The agent start that each node's newest report comes from.
    pub reported_boots: BTreeMap<NodeId, u64>,
    /// Specs may have changed, or a new node needs one.
    has_unsent_specs: bool,
    /// What operations waited for in the last plan.
    pub waiting: Vec<String>,
}

/// A stream from the server's side.
#[derive(Debug)]
pub struct ServerSession {
    pub session: u64,
    pub handle: SessionHandle,
    /// The hash of the spec that was sent last.
    pub sent_hash: String,
}

/// The agent at the other end of a stream.
#[derive(Clone, Debug)]
pub struct AgentIdentity {
    pub node: NodeId,
    pub session: u64,
    /// Identifies the installation of the agent.
    pub nonce: String,
    /// Counts the starts of that installation.
    pub boot: u64,
    pub ephemeral: Option<EphemeralAgent>,
}

/// A status that an agent has sent.
#[derive(Clone, Debug)]
pub struct StatusReport {
    pub sender: AgentIdentity,
    /// Whether it is the first message of its stream.
    pub is_hello: bool,
    pub status: NodeStatus,
}

/// A spec that a member has to send.
pub struct SpecUpdate {
    pub node: NodeId,
    pub session: u64,
    /// `None` if the node has gone or is silent, so that its stream must be closed.
    pub spec: Option<NodeSpec>,
}

/// Commands that a member has proposed, and that are not committed yet.
#[derive(Clone, Debug)]
pub struct Proposal {
    pub id: u64,
    pub from: usize,
    pub at: Timestamp,
    pub commands: Vec<Command>,
    /// The report that waits for the registration of its node.
    pub waiting_report: Option<StatusReport>,
}

/// A committed entry of the log.
pub struct Entry {
    pub at: Timestamp,
    pub commands: Vec<Command>,
}

/// The only group of the simulation.
pub fn group() -> GroupName {
    GroupName::parse("default").unwrap()
}

impl Member {
    pub fn new() -> Self {
        Self {
            applied: 0,
            state: ClusterState::default(),
            inventory: Inventory::default(),
            leads: false,
            deposed_at: None,
            ahead_ms: 0,
            clock_reading: ClockReading::default(),
            wall_lead_ms: 0,
            due_steps: Vec::new(),
            sessions: BTreeMap::new(),
            planning: None,
            reported_boots: BTreeMap::new(),
            has_unsent_specs: true,
            waiting: Vec::new(),
        }
    }

    pub fn clock(&self, now: Timestamp) -> Timestamp {
        self.clock_reading.at(now).plus_ms(self.ahead_ms)
    }

    /// Keeps its clock from lagging behind its state, as after each entry.
    pub fn adjust_clock(&mut self, now: Timestamp) {
        let wall = now.shift_ms(self.wall_lead_ms);
        self.clock_reading.follow_state(&self.state, now, wall);
    }

    /// Gives `read` all that this member knows when it admits a request.
    pub fn view<R>(&self, now: Timestamp, read: impl FnOnce(ViewSources<'_>) -> R) -> R {
        self.inventory.with_fleet(|fleet| {
            read(ViewSources {
                state: &self.state,
                fleet,
                report: &Default::default(),
                now: self.clock(now),
            })
        })
    }

    /// Applies the entries that the member has not applied yet.
    pub fn catch_up(&mut self, log: &[Entry]) {
        while self.applied < log.len() {
            let entry = &log[self.applied];
            self.applied += 1;
            self.has_unsent_specs = true;
            for (stamp, command) in stamp_commands(entry, self.applied as u64) {
                // A rejected command changes nothing. `World::commit` has checked that already.
                let _refused = apply(&mut self.state, stamp, command);
            }
        }
    }

    /// Becomes the leader, which starts without sessions and reports.
    pub fn lead(&mut self, now: Timestamp) {
        self.clock_reading.lead();
        self.leads = true;
        self.deposed_at = None;
        self.planning = None;
        self.sessions.clear();
        self.reported_boots.clear();
        self.inventory.reset(self.clock(now));
    }

    pub fn step_down(&mut self) {
        self.leads = false;
        self.sessions.clear();
        self.planning = None;
    }

    /// Plans like the orchestrator.
    ///
    /// # Errors
    /// If a verdict is based on a report from before the newest known start of the agent.
    pub fn plan(&mut self, now: Timestamp) -> Result<Vec<Command>, Violation> {
        if !self.leads || self.planning.is_some() {
            return Ok(Vec::new());
        }
        let at = self.clock(now);
        let plan = self
            .inventory
            .with_fleet(|fleet| kctl_rollout::plan(&self.state, fleet, at));
        self.waiting = plan
            .report
            .values()
            .flatten()
            .map(|wait| wait.reason.to_string())
            .collect();

        for command in &plan.commands {
            if let Command::Settle { verdicts, .. } = command {
                self.check_verdicts_are_current(verdicts)?;
            }
        }
        self.due_steps = plan.steps;
        let wall = now.shift_ms(self.wall_lead_ms).plus_ms(self.ahead_ms);
        let clock_lead = self.state.plan_clock_lead(at, wall);
        Ok(clock_lead.into_iter().chain(plan.commands).collect())
    }

    /// Checks that each node is verified by a report from the registered start of its agent (I15).
    fn check_verdicts_are_current(
        &self,
        verdicts: &BTreeMap<NodeId, NodeVerdict>,
    ) -> Result<(), Violation> {
        for (node, verdict) in verdicts {
            let registered_boot = self.state.nodes.get(node).map(|record| &record.boot);
            if *verdict == NodeVerdict::Verified && self.reported_boots.get(node) != registered_boot
            {
                return Err(Violation::new(
                    "I15",
                    format!("the verdict on {node} is based on a former start of its agent"),
                ));
            }
        }
        Ok(())
    }

    fn rejection_reason(&self, sender: &AgentIdentity, generation: u64) -> Option<RejectReason> {
        let connected = self.inventory.is_connected(&sender.node);
        let last_followed = self.inventory.observed_generation(&sender.node);
        find_reject_reason(
            &self.state,
            &sender.node,
            &sender.nonce,
            sender.boot,
            generation,
            last_followed,
            connected,
        )
    }

    /// The leader's decision on the connecting agent of an ephemeral node, or `None` for a
    /// permanent node. `generation` is that of the spec which the agent follows.
    pub fn arrival(
        &self,
        sender: &AgentIdentity,
        status: &NodeStatus,
        generation: u64,
        now: Timestamp,
    ) -> Option<Arrival> {
        let newcomer = Newcomer {
            node: &sender.node,
            agent: sender.ephemeral.clone()?,
            kong: &status.kong,
            mismatch: self.rejection_reason(sender, generation),
            connected: self.inventory.is_connected(&sender.node),
        };
        Some(
            self.inventory
                .with_fleet(|fleet| decide_arrival(&self.state, fleet, self.clock(now), newcomer)),
        )
    }

    /// Rejects an agent that the cluster does not accept, and returns why. It then waits for
    /// approval.
    pub fn reject_if_unknown(
        &self,
        sender: &AgentIdentity,
        generation: u64,
        now: Timestamp,
    ) -> Option<RejectReason> {
        let why = self.rejection_reason(sender, generation)?;
        let rejection = RejectedAgent {
            why,
            epoch: self.state.epoch,
            nonce: sender.nonce.clone(),
            boot: sender.boot,
            group: group(),
            last_attempt_at: self.clock(now),
        };
        self.inventory.record_rejection(&sender.node, rejection);
        Some(why)
    }

    /// The node's stream has ended.
    pub fn close(&mut self, node: &NodeId) {
        if let Some(server_session) = self.sessions.remove(node) {
            self.inventory
                .close(&server_session.handle, Timestamp::default());
        }
    }

    /// The registration that must be committed before a report of this agent counts, if one is
    /// needed.
    pub fn registration(&self, sender: &AgentIdentity, status: &NodeStatus) -> Option<Command> {
        plan_registration(
            &self.state,
            &sender.node,
            &group(),
            &sender.nonce,
            sender.boot,
            Format::CURRENT,
            &status.kong,
        )
    }

    /// Accepts a report of a registered node. Returns whether its stream is still open.
    pub fn accept_report(&mut self, report: StatusReport, now: Timestamp) -> bool {
        let StatusReport {
            sender,
            is_hello,
            status,
        } = report;
        let at = self.clock(now);
        if is_hello {
            // The id of the agent's process, which the simulation does not model.
            let instance = 0;
            let opened = self.inventory.open(
                sender.node.clone(),
                sender.boot,
                instance,
                Default::default(),
                at,
            );
            let Ok((handle, _)) = opened else {
                return false;
            };
            let server_session = ServerSession {
                session: sender.session,
                handle,
                sent_hash: String::new(),
            };
            self.sessions.insert(sender.node.clone(), server_session);
            self.has_unsent_specs = true;
        }
        let Some(server_session) = self.session_of(&sender) else {
            return false;
        };
        self.inventory.ingest(&server_session.handle, status, at);
        self.reported_boots.insert(sender.node, sender.boot);
        true
    }

    /// The node's session, unless a newer stream has replaced this agent's.
    fn session_of(&self, sender: &AgentIdentity) -> Option<&ServerSession> {
        self.sessions
            .get(&sender.node)
            .filter(|server_session| server_session.session == sender.session)
    }

    /// Accepts a heartbeat. Returns whether the member renews the agent's lease.
    pub fn accept_heartbeat(&mut self, sender: &AgentIdentity, now: Timestamp) -> bool {
        if self
            .deposed_at
            .is_some_and(|at| at.plus_ms(DEPOSITION_NOTICE_MS) < now)
        {
            return false;
        }
        let Some(server_session) = self.session_of(sender) else {
            return false;
        };
        self.inventory
            .record_heartbeat(&server_session.handle, self.clock(now));
        true
    }

    /// The specs that changed since they were last sent.
    pub fn take_spec_updates(&mut self) -> Vec<SpecUpdate> {
        let mut updates = Vec::new();
        if !std::mem::take(&mut self.has_unsent_specs) {
            return updates;
        }
        for (node, server_session) in &mut self.sessions {
            if self
                .state
                .nodes
                .get(node)
                .is_none_or(|record| record.silent_since().is_some())
            {
                updates.push(SpecUpdate {
                    node: node.clone(),
                    session: server_session.session,
                    spec: None,
                });
                continue;
            }
            let spec = node_spec(&self.state, node);
            let hash = spec.hash();
            if hash != server_session.sent_hash {
                server_session.sent_hash = hash;
                updates.push(SpecUpdate {
                    node: node.clone(),
                    session: server_session.session,
                    spec: Some(spec),
                });
            }
        }
        updates
    }
}

/// The commands of an entry, each with its position in the log.
pub fn stamp_commands(entry: &Entry, index: u64) -> impl Iterator<Item = (LogStamp, Command)> {
    (0..).zip(&entry.commands).map(move |(offset, command)| {
        let stamp = LogStamp {
            index,
            offset,
            proposed_at: entry.at,
        };
        (stamp, command.clone())
    })
}
