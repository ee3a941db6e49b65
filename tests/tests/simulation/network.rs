//! Messages between agents and members. Within a stream they stay in order, but the stream can break anywhere. Across
//! streams they can be late, repeated and reordered.

use std::collections::VecDeque;

use kctl_control_plane::rollout::ephemeral::Arrival;
use kctl_control_plane::rollout::fleet::RejectReason;
use kctl_control_plane::state::Command;
use kctl_shared::name::NodeId;
use kctl_shared::spec::{NodeSpec, NodeStatus};
use kctl_shared::time::Timestamp;

use super::control::{LEASE, Who};
use super::pods::is_pod;
use super::world::World;

const BEAT_MS: u64 = 2_000;

pub enum Up {
    Hello(NodeStatus, (u64, u64)),
    Status(NodeStatus),
    Beat,
}

/// A stream from an agent to a member. Messages stay in order, and the stream can break anywhere.
pub struct Stream {
    pub to: usize,
    pub who: Who,
    pub queue: VecDeque<(Timestamp, Up)>,
    /// The stream waits until a registration is decided.
    pub blocked: bool,
}

pub enum Down {
    Spec(Box<NodeSpec>),
    Ack(Timestamp),
}

impl World {
    /// Sends the agent's new status and its heartbeat.
    pub fn talk(&mut self, id: &NodeId) {
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        let Some(process) = &mut node.agent.process else {
            return;
        };
        let Some((session, _)) = node.session else {
            return;
        };
        let Some(stream) = self.streams.get_mut(&session) else {
            return;
        };
        if let Some(status) = process.status.take() {
            process.told = Some(status.clone());
            stream.queue.push_back((self.now, Up::Status(status)));
        }
        if self.now.since(node.beat_at) >= BEAT_MS {
            node.beat_at = self.now;
            stream.queue.push_back((self.now, Up::Beat));
        }
    }

    /// Opens a stream from an agent to a member.
    pub fn connect(&mut self, id: &NodeId, member: usize) {
        let session = self.serial();
        let Some(node) = self.nodes.get_mut(id).filter(|_| !self.pods.is_away(id)) else {
            return;
        };
        let ephemeral = is_pod(id).then(|| node.introduction());
        let Some(process) = &mut node.agent.process else {
            return;
        };
        let fence = process
            .record
            .spec
            .as_ref()
            .map(|s| (s.epoch, s.generation))
            .unwrap_or_default();
        let status = process
            .status
            .take()
            .or_else(|| process.told.clone())
            .unwrap_or_default();
        process.told = Some(status.clone());
        let who = Who {
            node: id.clone(),
            session,
            nonce: process.record.nonce.clone(),
            boot: process.record.boot,
            ephemeral,
        };
        node.session = Some((session, member));
        let queue = VecDeque::from([(self.now, Up::Hello(status, fence))]);
        self.streams.insert(
            session,
            Stream {
                to: member,
                who,
                queue,
                blocked: false,
            },
        );
    }

    pub fn hang_up(&mut self, session: u64) {
        let Some(stream) = self.streams.remove(&session) else {
            return;
        };
        self.ended(session, stream.to, &stream.who.node);
        if let Some(node) = self.nodes.get_mut(&stream.who.node)
            && node.session.is_some_and(|(s, _)| s == session)
        {
            node.session = None;
        }
    }

    /// Closes the member's side of a stream that has ended.
    pub fn ended(&mut self, session: u64, to: usize, node: &NodeId) {
        let member = &mut self.members[to];
        if member
            .sessions
            .get(node)
            .is_some_and(|s| s.session == session)
        {
            member.close(node);
        }
    }

    /// Delivers the next message of a stream to its member.
    pub fn deliver_up(&mut self, session: u64) {
        let Some(stream) = self.streams.get_mut(&session).filter(|s| !s.blocked) else {
            return;
        };
        let Some((sent, message)) = stream.queue.pop_front() else {
            return;
        };
        let to = stream.to;
        let who = stream.who.clone();
        let node = self.nodes.get(&who.node);
        let present = node.is_some_and(|n| n.session.is_some_and(|(s, _)| s == session));
        // Only the current leader can judge an agent without a spec, because such an agent follows no generation to
        // compare.
        let strange = node.is_some_and(|n| n.machine.is_strange || n.agent.record.spec.is_none());
        if !present {
            self.count("late message of a former stream");
        }
        let now = self.now;
        let member = &mut self.members[to];
        if !member.leads || (strange && to != self.leader) {
            return self.hang_up(session);
        }
        let (status, hello) = match message {
            Up::Beat => {
                if member.beat(&who, now) {
                    return self.down.push((who.node, session, Down::Ack(sent)));
                }
                return self.hang_up(session);
            }
            Up::Hello(_, fence) if fence > (member.state.epoch, member.state.generation) => {
                self.count("agent ahead of a deposed leader");
                return self.hang_up(session);
            }
            Up::Hello(ref status, fence)
                if let Some(
                    arrival @ (Arrival::New(_) | Arrival::Clone(_) | Arrival::Early(_)),
                ) = member.arrival(&who, status, fence.1, now) =>
            {
                match arrival {
                    Arrival::New(command) => {
                        return self.register(to, *command, who, true, status.clone());
                    }
                    Arrival::Clone(_) => {
                        member.inventory.found_clone(&who.node, member.clock(now));
                        self.count("pod taken for a clone");
                    }
                    _ => self.count("pod waits for a lease"),
                }
                return self.hang_up(session);
            }
            Up::Hello(_, fence) if let Some(why) = member.refuses(&who, fence.1, now) => {
                self.count(match why {
                    RejectReason::Installation => "another installation refused",
                    RejectReason::Decommissioned => "decommissioned one refused",
                    RejectReason::RolledBack | RejectReason::Epoch => {
                        "one that was set back refused"
                    }
                });
                return self.hang_up(session);
            }
            Up::Hello(status, _) => (status, true),
            Up::Status(status) => (status, false),
        };
        match member.registration(&who, &status) {
            Some(command) => self.register(to, command, who, hello, status),
            None => {
                let taken = member.take(&who, hello, status, now);
                self.heard(&who, to, taken);
            }
        }
    }

    /// Proposes the command that the agent's report waits for.
    fn register(&mut self, to: usize, command: Command, who: Who, hello: bool, status: NodeStatus) {
        if let Some(stream) = self.streams.get_mut(&who.session) {
            stream.blocked = true;
        }
        self.propose(to, vec![command], Some((who, hello, status)));
    }

    /// Handles the member's decision whether to accept an agent's report.
    pub fn heard(&mut self, who: &Who, by: usize, taken: bool) {
        if !taken {
            return self.hang_up(who.session);
        }
        let node = self
            .nodes
            .get_mut(&who.node)
            .filter(|n| n.agent.record.nonce == who.nonce);
        if let Some(node) = node.filter(|_| by == self.leader) {
            node.machine.is_strange = false;
        }
    }

    pub fn deliver_down(&mut self, index: usize, keep: bool) {
        let (id, session, message) = if keep {
            let (id, session, message) = &self.down[index];
            let Down::Spec(spec) = message else { return };
            (id.clone(), *session, Down::Spec(spec.clone()))
        } else {
            self.down.remove(index)
        };
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let present = node.session.is_some_and(|(s, _)| s == session);
        let Some(process) = &mut node.agent.process else {
            return;
        };
        match message {
            // A former stream may be that of another pod of this name.
            Down::Spec(_) if is_pod(&id) && !present => {}
            // A spec may come by any stream, because the agent's fence decides.
            Down::Spec(spec) => process.inbox.push_back(*spec),
            Down::Ack(sent) if present => {
                process.lease_until = process.lease_until.max(sent.plus_ms(LEASE))
            }
            Down::Ack(_) => {}
        }
    }
}
