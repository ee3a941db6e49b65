//! Simulates the network between agents and the members of the control plane.
//!
//! An agent opens a *stream* with a hello, and then sends statuses and heartbeats. The member
//! answers with specs and acknowledgements. Within a stream, messages stay in order, but the stream
//! can break anywhere. Across streams they can be late, repeated and reordered.
//!
//! A member is identified by its index (`to`), and a stream by its `session` number. A *deposed*
//! leader was replaced but still acts as one. A *spec* is a node's desired state, and its [`Fence`]
//! is its version: a newer spec has a greater one. A machine is *unaccepted* after it was
//! reinstalled or set back to an older state, until the cluster accepts it again.

use std::collections::VecDeque;

use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{NodeSpec, NodeStatus};
use kctl_protocol::time::Timestamp;
use kctl_rollout::ephemeral::Arrival;
use kctl_rollout::fleet::RejectReason;
use kctl_rollout::lease::LEASE_MS;
use kctl_state::state::Command;

use super::agent::{Fence, fence_of};
use super::control::{AgentIdentity, StatusReport};
use super::pods::is_pod;
use super::world::World;

const HEARTBEAT_INTERVAL_MS: u64 = 2_000;

/// A message from an agent to a member.
pub enum ToMember {
    /// Opens a stream, and says which spec the agent follows.
    Hello(NodeStatus, Fence),
    Status(NodeStatus),
    Heartbeat,
}

/// A stream from the agent's side.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    pub id: u64,
    pub member: usize,
}

/// A stream from an agent to a member. Messages stay in order, and the stream can break anywhere.
pub struct Stream {
    /// The index of the member.
    pub to: usize,
    pub sender: AgentIdentity,
    /// The messages in flight, each with the time at which it was sent.
    pub queue: VecDeque<(Timestamp, ToMember)>,
    /// The stream waits until a registration is decided.
    pub blocked: bool,
}

/// A message from a member to an agent.
pub enum ToAgent {
    Spec(Box<NodeSpec>),
    /// Answers the heartbeat that was sent at this time, which renews the lease.
    Ack(Timestamp),
}

/// A message on its way to an agent.
pub struct Envelope {
    pub node: NodeId,
    pub session: u64,
    pub message: ToAgent,
}

/// The name of a rejection in the statistics of a run.
fn rejection_label(reason: RejectReason) -> &'static str {
    match reason {
        RejectReason::Installation => "another installation refused",
        RejectReason::Decommissioned => "decommissioned one refused",
        RejectReason::RolledBack | RejectReason::Epoch => "one that was set back refused",
    }
}

impl World {
    /// Sends the agent's new status and its heartbeat.
    pub fn send_messages(&mut self, id: &NodeId) {
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        let Some(process) = &mut node.agent.process else {
            return;
        };
        let Some(session) = node.session else {
            return;
        };
        let Some(stream) = self.streams.get_mut(&session.id) else {
            return;
        };
        if let Some(status) = process.status.take() {
            process.sent_status = Some(status.clone());
            stream.queue.push_back((self.now, ToMember::Status(status)));
        }
        if self.now.since(node.beat_at) >= HEARTBEAT_INTERVAL_MS {
            node.beat_at = self.now;
            stream.queue.push_back((self.now, ToMember::Heartbeat));
        }
    }

    /// Opens a stream from an agent to a member.
    pub fn connect(&mut self, id: &NodeId, member: usize) {
        let session = self.next_serial();
        if self.pods.is_away(id) {
            return;
        }
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        let ephemeral = is_pod(id).then(|| node.introduction());
        let Some(process) = &mut node.agent.process else {
            return;
        };

        let fence = fence_of(&process.ledger);
        let status = process
            .status
            .take()
            .or_else(|| process.sent_status.clone())
            .unwrap_or_default();
        process.sent_status = Some(status.clone());
        let sender = AgentIdentity {
            node: id.clone(),
            session,
            nonce: process.ledger.nonce.clone(),
            boot: process.ledger.boot,
            ephemeral,
        };
        node.session = Some(Session {
            id: session,
            member,
        });
        let queue = VecDeque::from([(self.now, ToMember::Hello(status, fence))]);
        self.streams.insert(
            session,
            Stream {
                to: member,
                sender,
                queue,
                blocked: false,
            },
        );
    }

    /// Ends a stream on both sides. Its messages to the member are lost.
    pub fn close_stream(&mut self, session: u64) {
        let Some(stream) = self.streams.remove(&session) else {
            return;
        };
        self.close_server_side(session, stream.to, &stream.sender.node);
        if let Some(node) = self.nodes.get_mut(&stream.sender.node)
            && node.has_session(session)
        {
            node.session = None;
        }
    }

    /// Closes the member's side of a stream that has ended.
    pub fn close_server_side(&mut self, session: u64, to: usize, node: &NodeId) {
        let member = &mut self.members[to];
        if member
            .sessions
            .get(node)
            .is_some_and(|stream| stream.session == session)
        {
            member.close(node);
        }
    }

    /// Delivers the next message of a stream to its member.
    pub fn deliver_to_member(&mut self, session: u64) {
        let Some(stream) = self
            .streams
            .get_mut(&session)
            .filter(|stream| !stream.blocked)
        else {
            return;
        };
        let Some((sent_at, message)) = stream.queue.pop_front() else {
            return;
        };
        let to = stream.to;
        let sender = stream.sender.clone();
        let node = self.nodes.get(&sender.node);
        let is_current_stream = node.is_some_and(|node| node.has_session(session));
        // A deposed leader normally refuses agents, because their specs are newer than its state.
        // It cannot notice that with an outdated spec or none, so the simulation lets only the real
        // leader accept such an agent.
        let needs_real_leader =
            node.is_some_and(|node| node.machine.is_unaccepted || node.agent.ledger.spec.is_none());
        if !is_current_stream {
            self.count("late message of a former stream");
        }
        let member = &mut self.members[to];
        if !member.leads || (needs_real_leader && to != self.leader) {
            return self.close_stream(session);
        }

        match message {
            ToMember::Heartbeat => {
                if member.accept_heartbeat(&sender, self.now) {
                    self.to_agents.push(Envelope {
                        node: sender.node,
                        session,
                        message: ToAgent::Ack(sent_at),
                    });
                } else {
                    self.close_stream(session);
                }
            }
            ToMember::Hello(status, fence) => self.receive_hello(
                to,
                StatusReport {
                    sender,
                    is_hello: true,
                    status,
                },
                fence,
            ),
            ToMember::Status(status) => self.receive_report(
                to,
                StatusReport {
                    sender,
                    is_hello: false,
                    status,
                },
            ),
        }
    }

    /// Lets the member decide whether it accepts the agent that opens a stream.
    fn receive_hello(&mut self, to: usize, report: StatusReport, fence: Fence) {
        let sender = &report.sender;
        let member = &self.members[to];
        let member_fence = Fence {
            epoch: member.state.epoch,
            generation: member.state.generation,
        };
        if fence > member_fence {
            self.count("agent ahead of a deposed leader");
            return self.close_stream(sender.session);
        }

        // `arrival` decides whether a pod may take its node's name. It is `None` for other nodes.
        match member.arrival(sender, &report.status, fence.generation, self.now) {
            Some(Arrival::New(command)) => self.register(to, *command, report),
            Some(Arrival::Clone(_)) => {
                member
                    .inventory
                    .record_clone(&sender.node, member.clock(self.now));
                self.refuse_stream(sender.session, "pod taken for a clone");
            }
            Some(Arrival::Early(_)) => self.refuse_stream(sender.session, "pod waits for a lease"),
            Some(Arrival::Known | Arrival::Rejected(_)) | None => {
                match member.reject_if_unknown(sender, fence.generation, self.now) {
                    Some(reason) => self.refuse_stream(sender.session, rejection_label(reason)),
                    None => self.receive_report(to, report),
                }
            }
        }
    }

    /// Closes the stream of an agent that is not accepted, and counts that under `label`.
    fn refuse_stream(&mut self, session: u64, label: &'static str) {
        self.count(label);
        self.close_stream(session);
    }

    /// Hands a report to the member, which first registers the agent if that is needed.
    fn receive_report(&mut self, to: usize, report: StatusReport) {
        let sender = report.sender.clone();
        let member = &mut self.members[to];
        if let Some(command) = member.registration(&sender, &report.status) {
            self.register(to, command, report);
        } else if member.accept_report(report, self.now) {
            self.mark_accepted(&sender, to);
        } else {
            self.close_stream(sender.session);
        }
    }

    /// Proposes the command that the agent's report waits for.
    fn register(&mut self, to: usize, command: Command, report: StatusReport) {
        if let Some(stream) = self.streams.get_mut(&report.sender.session) {
            stream.blocked = true;
        }
        self.propose(to, vec![command], Some(report));
    }

    /// Continues a stream whose registration was committed.
    pub fn resume_stream(&mut self, to: usize, report: StatusReport) {
        let sender = report.sender.clone();
        let member = &mut self.members[to];
        let is_accepted = member.leads && member.accept_report(report, self.now);
        let needs_real_leader = is_pod(&sender.node)
            || self
                .nodes
                .get(&sender.node)
                .is_some_and(|node| node.machine.is_unaccepted);
        let is_wrong_member = needs_real_leader && to != self.leader;
        match self.streams.get_mut(&sender.session) {
            Some(stream) if is_accepted && !is_wrong_member => {
                stream.blocked = false;
                self.mark_accepted(&sender, to);
            }
            _ => self.close_stream(sender.session),
        }
    }

    /// A machine belongs to the cluster once the current leader has accepted its report.
    fn mark_accepted(&mut self, sender: &AgentIdentity, member: usize) {
        if member == self.leader
            && let Some(node) = self.nodes.get_mut(&sender.node)
            && node.agent.ledger.nonce == sender.nonce
        {
            node.machine.is_unaccepted = false;
        }
    }

    /// Delivers the message at this index of those in flight.
    pub fn deliver_to_agent(&mut self, index: usize) {
        let envelope = self.to_agents.remove(index);
        self.receive_at_agent(envelope);
    }

    /// Delivers a spec and also leaves it in flight. Does nothing for other messages.
    pub fn deliver_copy_of_spec(&mut self, index: usize) {
        let envelope = &self.to_agents[index];
        if let ToAgent::Spec(spec) = &envelope.message {
            self.receive_at_agent(Envelope {
                node: envelope.node.clone(),
                session: envelope.session,
                message: ToAgent::Spec(spec.clone()),
            });
        }
    }

    fn receive_at_agent(&mut self, envelope: Envelope) {
        let Envelope {
            node: id,
            session,
            message,
        } = envelope;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let is_current_stream = node.has_session(session);
        let Some(process) = &mut node.agent.process else {
            return;
        };
        match message {
            // A former stream may be that of another pod of this name.
            ToAgent::Spec(_) if is_pod(&id) && !is_current_stream => {}
            // A spec may arrive on any stream, because the agent itself rejects an outdated one.
            ToAgent::Spec(spec) => process.inbox.push_back(*spec),
            ToAgent::Ack(sent_at) if is_current_stream => {
                process.lease_until = process.lease_until.max(sent_at.plus_ms(LEASE_MS))
            }
            ToAgent::Ack(_) => {}
        }
    }
}
