//! The first phase of a *schedule*, the simulated run of one seed: random events, some of them
//! faults.
//!
//! A *member* is a replica of the control plane, and a *deposed* leader is one that was replaced
//! but has not noticed. An *entity* is a plugin configuration in Kong.
//!
//! [`World::random_event`] draws one event by the weights in [`EVENT_WEIGHTS`].
//! Adding or reordering a random draw changes every schedule, including those of the recorded
//! seeds.

use kctl_protocol::name::NodeId;
use kctl_state::state::operation::{Operation, OperationKind};
use rand::RngExt as _;

use super::agent::plugins_in_use;
use super::invariants::Violation;
use super::requests::{PLUGINS, VERSIONS, digest, plugin};
use super::world::{MAX_NODES, MEMBERS, World};

/// The time between two events is usually below this limit.
const MAX_TICK_MS: u64 = 120;
/// Now and then, a long pause passes instead.
const PAUSE_CHANCE: f64 = 0.02;
const PAUSE_MS: u64 = 3_000;
/// How far a member's clock can jump ahead.
const MAX_CLOCK_JUMP_MS: u64 = 40_000;
/// How many steps an agent takes, or how many messages of a stream arrive, in one event.
const BURST_LENGTH: std::ops::Range<i32> = 1..4;

// What users do.
const CONFIG_CHANGE_CHANCE: f64 = 0.06;
const ABORT_CHANCE: f64 = 0.3;
const LATE_ABORT_CHANCE: f64 = 0.9;
const ENTITY_OF_REMOVAL_CHANCE: f64 = 0.8;
const KEEP_ROUTE_CHANCE: f64 = 0.5;

// What the network and the nodes do.
const CONNECT_TO_LEADER_CHANCE: f64 = 0.6;
const COMMIT_IN_ORDER_CHANCE: f64 = 0.8;
const DELIVER_IN_ORDER_CHANCE: f64 = 0.7;
const DUPLICATE_SPEC_CHANCE: f64 = 0.1;
const LOSE_MESSAGES_CHANCE: f64 = 0.5;
const BREAK_RELEASE_CHANCE: f64 = 0.3;

#[derive(Clone, Copy)]
enum Event {
    RunAgent,
    Maintain,
    DeliverToMember,
    DeliverToAgent,
    Plan,
    Commit,
    RequestOrAbort,
    CatchUpMember,
    EndOldWorkers,
    CreateEntity,
    InjectFault,
}

/// How many of 1,000 events are of each kind.
const EVENT_WEIGHTS: [(Event, i32); 11] = [
    (Event::RunAgent, 315),
    (Event::Maintain, 15),
    (Event::DeliverToMember, 230),
    (Event::DeliverToAgent, 170),
    (Event::Plan, 110),
    (Event::Commit, 90),
    (Event::RequestOrAbort, 25),
    (Event::CatchUpMember, 10),
    (Event::EndOldWorkers, 5),
    (Event::CreateEntity, 7),
    (Event::InjectFault, 23),
];

/// A fault, or the end of one.
#[derive(Clone, Copy)]
enum Disruption {
    CutStream,
    Partition,
    HealPartitions,
    ReplaceLeader(LeaderLoss),
    RetireDeposedLeaders,
    LoseProposal,
    KillAgent,
    JoinNode,
    CreateEntity,
    ShiftClock,
    StopOrStartKong,
    StartKongsAndMaybeBreakRelease,
    DeleteEntity,
}

const DISRUPTION_WEIGHTS: [(Disruption, i32); 14] = [
    (Disruption::CutStream, 1),
    (Disruption::Partition, 1),
    (Disruption::HealPartitions, 2),
    (Disruption::ReplaceLeader(LeaderLoss::Crashed), 1),
    (Disruption::ReplaceLeader(LeaderLoss::Deposed), 1),
    (Disruption::RetireDeposedLeaders, 1),
    (Disruption::LoseProposal, 1),
    (Disruption::KillAgent, 2),
    (Disruption::JoinNode, 1),
    (Disruption::CreateEntity, 2),
    (Disruption::ShiftClock, 1),
    (Disruption::StopOrStartKong, 1),
    (Disruption::StartKongsAndMaybeBreakRelease, 1),
    (Disruption::DeleteEntity, 1),
];

/// Names of counters that the simulation's modules raise with [`World::count`]. Each must be raised
/// in a large number of schedules; otherwise the test proves nothing.
pub const REQUIRED_FAULTS: [&str; 49] = [
    "stream cut",
    "spec duplicated",
    "spec reordered",
    "late message of a former stream",
    "stale spec refused",
    "partition",
    "leader crashed",
    "leader deposed unawares",
    "entry of a deposed leader",
    "proposal lost",
    "rejected by apply",
    "agent killed",
    "node joined",
    "entity created",
    "clock jumped",
    "Kong stopped",
    "release broken on a node",
    "rolled back on a node",
    "removed by hand",
    "agent ahead of a deposed leader",
    "removal aborted by a person",
    "removals compensated",
    "route deleted",
    "node held",
    "node let go",
    "group held",
    "group let go",
    "window closed",
    "window opened",
    "tried again",
    "decommissioned",
    "asked to stay",
    "emptied and forgotten",
    "machine lost",
    "attested",
    "attested rashly",
    "agent reinstalled",
    "agent set back",
    "another installation refused",
    "decommissioned one refused",
    "one that was set back refused",
    "approved",
    "new machine under a former name",
    "let in again",
    "operations undone",
    "begun together",
    "in place together",
    "removed together",
    "went back with another",
];

/// How a leader loses its role.
#[derive(Clone, Copy)]
pub enum LeaderLoss {
    Crashed,
    /// It keeps acting as the leader for a while.
    Deposed,
}

impl World {
    pub fn random_node(&mut self) -> NodeId {
        let index = self.rng.random_range(0..self.nodes.len());
        self.nodes.keys().nth(index).cloned().unwrap()
    }

    /// Draws one of `choices`, each with a chance in proportion to its weight.
    fn draw_by_weight<T: Copy>(&mut self, choices: &[(T, i32)]) -> T {
        let total: i32 = choices.iter().map(|(_, weight)| weight).sum();
        let mut ticket = self.rng.random_range(0..total);
        for &(choice, weight) in choices {
            if ticket < weight {
                return choice;
            }
            ticket -= weight;
        }
        unreachable!("the ticket is below the sum of the weights")
    }

    /// Advances the clock, and lets one random thing happen.
    pub fn random_event(&mut self) -> Result<(), Violation> {
        self.events += 1;
        let ms = if self.rng.random_bool(PAUSE_CHANCE) {
            PAUSE_MS
        } else {
            self.rng.random_range(0..MAX_TICK_MS)
        };
        self.now = self.now.plus_ms(ms);

        if self.pods.are_enabled() {
            let was_pod_event = self.churn_pods()?;
            if was_pod_event {
                return Ok(());
            }
        }
        if self.nodes.is_empty() {
            // A delayed decommission can take away the last node, but most events below need one.
            self.join();
        }
        if self.configures && self.config_rng.random_bool(CONFIG_CHANGE_CHANCE) {
            self.change_configs()?;
        }

        match self.draw_by_weight(&EVENT_WEIGHTS) {
            Event::RunAgent => self.run_random_agent()?,
            Event::Maintain => {
                let member = self.random_acting_leader();
                self.random_maintenance(member)?;
            }
            Event::DeliverToMember => self.deliver_some_to_member(),
            Event::DeliverToAgent => self.deliver_one_to_agent(),
            Event::Plan => {
                let member = self.random_acting_leader();
                self.plan(member)?;
                self.send_specs(member);
            }
            Event::Commit if self.proposals.is_empty() => {}
            Event::Commit => self.commit_random_proposal()?,
            Event::RequestOrAbort => self.request_or_abort(),
            Event::CatchUpMember => {
                let member = self.random_member();
                self.members[member].catch_up(&self.log);
            }
            Event::EndOldWorkers => self.end_oldest_workers(),
            Event::CreateEntity => self.create_entity(),
            Event::InjectFault => self.inject_fault()?,
        }
        Ok(())
    }

    fn run_random_agent(&mut self) -> Result<(), Violation> {
        let id = self.random_node();
        if self.nodes[&id].session.is_none() {
            let member = if self.rng.random_bool(CONNECT_TO_LEADER_CHANCE) {
                self.leader
            } else {
                self.random_member()
            };
            if !self.partitions.contains(&(id.clone(), member)) {
                self.connect(&id, member);
            }
        }
        for _ in 0..self.rng.random_range(BURST_LENGTH) {
            if !self.step_agent(&id)? {
                break;
            }
        }
        Ok(())
    }

    /// Commits a proposal, usually the oldest.
    fn commit_random_proposal(&mut self) -> Result<(), Violation> {
        let index = if self.rng.random_bool(COMMIT_IN_ORDER_CHANCE) {
            0
        } else {
            self.rng.random_range(0..self.proposals.len())
        };
        self.commit(index)
    }

    fn request_or_abort(&mut self) {
        let member = self.random_acting_leader();
        // Abort most often when it is too late, because the cluster must then refuse.
        let is_too_late = self
            .cluster
            .live_operations()
            .any(Operation::is_past_point_of_no_return);
        let abort_chance = if is_too_late {
            LATE_ABORT_CHANCE
        } else {
            ABORT_CHANCE
        };
        if self.rng.random_bool(abort_chance) && self.abort(member) {
            return;
        }
        if self.request(member).is_some() {
            self.count("requested");
        }
    }

    fn end_oldest_workers(&mut self) {
        let id = self.random_node();
        let old_sets = &mut self.node_mut(&id).machine.kong.old_workers;
        if !old_sets.is_empty() {
            old_sets.remove(0);
        }
    }

    pub fn random_member(&mut self) -> usize {
        self.rng.random_range(0..MEMBERS)
    }

    /// A member that believes that it leads: the leader, or a deposed one.
    fn random_acting_leader(&mut self) -> usize {
        let member = self.random_member();
        if self.members[member].leads {
            member
        } else {
            self.leader
        }
    }

    fn deliver_some_to_member(&mut self) {
        let ready: Vec<u64> = self
            .streams
            .iter()
            .filter(|(_, stream)| {
                !stream.blocked
                    && !stream.queue.is_empty()
                    && !self
                        .partitions
                        .contains(&(stream.sender.node.clone(), stream.to))
            })
            .map(|(id, _)| *id)
            .collect();
        if !ready.is_empty() {
            let session = ready[self.rng.random_range(0..ready.len())];
            for _ in 0..self.rng.random_range(BURST_LENGTH) {
                self.deliver_to_member(session);
            }
        }
    }

    fn deliver_one_to_agent(&mut self) {
        if self.to_agents.is_empty() {
            return;
        }
        let random_index = self.rng.random_range(0..self.to_agents.len());
        let index = if self.rng.random_bool(DELIVER_IN_ORDER_CHANCE) {
            0
        } else {
            random_index
        };
        let envelope = &self.to_agents[index];
        if let Some(stream) = self.streams.get(&envelope.session)
            && self
                .partitions
                .contains(&(envelope.node.clone(), stream.to))
        {
            return;
        }

        if index > 0 {
            self.count("spec reordered");
        }
        if self.rng.random_bool(DUPLICATE_SPEC_CHANCE) {
            self.count("spec duplicated");
            self.deliver_copy_of_spec(index);
        } else {
            self.deliver_to_agent(index);
        }
    }

    fn inject_fault(&mut self) -> Result<(), Violation> {
        let id = self.random_node();
        match self.draw_by_weight(&DISRUPTION_WEIGHTS) {
            Disruption::CutStream => self.cut_stream(&id),
            Disruption::Partition => self.partition_from_random_member(id),
            Disruption::HealPartitions => self.partitions.clear(),
            Disruption::ReplaceLeader(loss) => self.elect(loss)?,
            Disruption::RetireDeposedLeaders => self.retire_deposed_leaders(),
            Disruption::LoseProposal if self.proposals.is_empty() => {}
            Disruption::LoseProposal => {
                self.count("proposal lost");
                let index = self.rng.random_range(0..self.proposals.len());
                self.lose_proposal(index);
            }
            Disruption::KillAgent => self.kill_and_restart_agent(&id),
            Disruption::JoinNode if self.nodes.len() >= MAX_NODES => {}
            Disruption::JoinNode => {
                self.count("node joined");
                self.join();
            }
            Disruption::CreateEntity => self.create_entity(),
            Disruption::ShiftClock => self.shift_random_clock(),
            Disruption::StopOrStartKong => self.stop_or_start_kong(&id),
            Disruption::StartKongsAndMaybeBreakRelease => {
                self.start_stopped_kongs();
                if self.rng.random_bool(BREAK_RELEASE_CHANCE) {
                    self.break_release(&id);
                }
            }
            Disruption::DeleteEntity => self.delete_entity_or_its_route(),
        }
        Ok(())
    }

    fn partition_from_random_member(&mut self, id: NodeId) {
        let member = self.random_member();
        self.count("partition");
        self.partitions.insert((id, member));
    }

    pub fn kill_and_restart_agent(&mut self, id: &NodeId) {
        self.count("agent killed");
        let node = self.node_mut(id);
        node.agent.start();
        node.session = None;
    }

    /// Makes the clock of a member jump. Leases rely on steady clocks, so their check is suspended.
    fn shift_random_clock(&mut self) {
        let member = self.random_member();
        self.count("clock jumped");
        self.checker.churn.suspend_lease_check(self.now);
        self.members[member].ahead_ms = self.rng.random_range(0..MAX_CLOCK_JUMP_MS);
    }

    /// A person deletes an entity in Kong, or its route. Kong then deletes the entity with the
    /// route, and refuses to re-create it.
    fn delete_entity_or_its_route(&mut self) {
        let keeps_route = self.rng.random_bool(KEEP_ROUTE_CHANCE);
        let Some(entity) = self.entities.keys().next().cloned() else {
            return;
        };
        self.remove_by_hand(|id, _| *id == entity);
        if keeps_route {
            self.count("removed by hand");
        } else {
            self.orphans.insert(entity);
            self.count("route deleted");
        }
    }

    fn cut_stream(&mut self, id: &NodeId) {
        let Some(session) = self.nodes[id].session else {
            return;
        };
        self.count("stream cut");
        // Messages on the way can still arrive, or not.
        if self.rng.random_bool(LOSE_MESSAGES_CHANCE) {
            self.close_stream(session.id);
        } else {
            self.node_mut(id).session = None;
        }
    }

    fn stop_or_start_kong(&mut self, id: &NodeId) {
        let used = plugins_in_use(&self.entities);
        let machine = &mut self.node_mut(id).machine;
        if machine.kong.is_up {
            machine.kong.stop();
            self.count("Kong stopped");
        } else {
            machine.start(&used);
        }
    }

    fn start_stopped_kongs(&mut self) {
        let used = plugins_in_use(&self.entities);
        for node in self
            .nodes
            .values_mut()
            .filter(|node| !node.machine.kong.is_up)
        {
            node.machine.start(&used);
        }
    }

    /// Makes a random release fail to load on this node.
    fn break_release(&mut self, id: &NodeId) {
        let name = plugin(self.rng.random_range(0..PLUGINS.len()));
        let digest = digest(&name, self.rng.random_range(VERSIONS));
        let node = self.node_mut(id);

        // A release that runs does not break by itself.
        let loaded = node.machine.kong.loaded.get(&name).and_then(Option::as_ref);
        let proven = node.agent.ledger.proven.listed.get(&name);
        if loaded.is_some_and(|placement| placement.digest == digest)
            || proven.is_some_and(|release| release.digest == digest)
        {
            return;
        }
        node.machine.broken.insert(digest);
        self.count("release broken on a node");
    }

    /// Creates an entity through a node that has loaded the plugin, preferably of a plugin that is
    /// being removed.
    fn create_entity(&mut self) {
        let being_removed = self
            .cluster
            .live_operations()
            .find(|operation| operation.kind == OperationKind::Remove && operation.cursor > 0)
            .map(|removal| removal.plugin.clone());
        let random_plugin = plugin(self.rng.random_range(0..PLUGINS.len()));
        let name = match being_removed {
            Some(name) if self.rng.random_bool(ENTITY_OF_REMOVAL_CHANCE) => name,
            _ => random_plugin,
        };

        if self.accepts_entities_of(&name) {
            let serial = self.next_serial();
            self.count("entity created");
            self.add_trace(|| format!("entity e{serial} of {name}"));
            self.entities.insert(format!("e{serial}"), name);
        }
    }

    /// Drops a proposal, and releases the planner or the stream that waits for it.
    pub fn lose_proposal(&mut self, index: usize) {
        let proposal = self.proposals.remove(index);
        let member = &mut self.members[proposal.from];
        if member.planning == Some(proposal.id) {
            member.planning = None;
        }
        if let Some(report) = proposal.waiting_report {
            self.close_stream(report.sender.session);
        }
    }

    /// Makes another member the leader. Checks invariant I10: the same log gives the same state.
    pub fn elect(&mut self, loss: LeaderLoss) -> Result<(), Violation> {
        let former = self.leader;
        match loss {
            LeaderLoss::Crashed => {
                self.count("leader crashed");
                self.members[former].step_down();
            }
            LeaderLoss::Deposed => {
                self.count("leader deposed unawares");
                self.members[former].deposed_at.get_or_insert(self.now);
            }
        }

        let leader = (former + self.rng.random_range(1..MEMBERS)) % MEMBERS;
        self.leader = leader;
        self.members[leader].catch_up(&self.log);
        if self.members[leader].state != self.cluster {
            return Err(Violation::new(
                "I10",
                format!("member {leader} has another state"),
            ));
        }
        self.members[leader].lead(self.now);
        self.close_streams_to_followers();
        Ok(())
    }

    /// Lets every deposed leader notice that it no longer leads.
    pub fn retire_deposed_leaders(&mut self) {
        for (index, member) in self.members.iter_mut().enumerate() {
            if index != self.leader {
                member.step_down();
            }
        }
        self.close_streams_to_followers();
    }

    fn close_streams_to_followers(&mut self) {
        let sessions: Vec<u64> = self
            .streams
            .iter()
            .filter(|(_, stream)| !self.members[stream.to].leads)
            .map(|(id, _)| *id)
            .collect();
        sessions
            .into_iter()
            .for_each(|session| self.close_stream(session));
    }
}
