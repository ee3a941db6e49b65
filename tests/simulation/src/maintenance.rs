//! Simulates maintenance: operators hold, decommission and approve nodes, and machines are lost,
//! reinstalled or restored from an image.
//!
//! - A *hold* forbids changes on a node or in a group.
//! - A decommissioned node is *leaving* while its agent removes its plugins. Then the cluster
//!   *forgets* it.
//! - To *attest* is to decommission a node by declaring that it is gone, without waiting for its
//!   agent.
//! - The cluster rejects the agent of a reinstalled or restored machine until an operator
//!   *approves* it. The *nonce* identifies one installation of an agent.
//! - A *pod* is an ephemeral node.
//!
//! `self.nodes` has the simulated machines, and `self.cluster.nodes` the cluster's records of them.
//! `member` is the index of the control plane member that gets a request. Labels such as "node
//! held" name an event in the statistics of a run.

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_state::desired::node_spec;
use kctl_state::state::Command;
use kctl_state::state::maintenance::{GroupChange, NodeChange};
use rand::RngExt as _;

use super::agent::{Agent, Process, plugins_in_use};
use super::control::group;
use super::invariants::Violation;
use super::machine::Machine;
use super::pods::is_pod;
use super::world::{Image, World};

/// The fewest nodes that remain in service, so that operations have something to work on.
const MIN_NODES: usize = 2;
/// The share of held nodes that are also taken out of their load balancer.
const DRAIN_CHANCE: f64 = 0.5;
/// The chance that a hold stops the group; otherwise a closed maintenance window does.
const GROUP_HOLD_CHANCE: f64 = 0.7;
const MISTAKEN_ATTESTATION_CHANCE: f64 = 0.3;
/// The chance that a decommissioned machine is off when the cluster forgets it.
const SWITCHED_OFF_CHANCE: f64 = 0.6;

#[derive(Clone, Copy)]
enum Event {
    HoldNode,
    ReleaseHolds,
    BlockGroup,
    /// Lets a node retry a failed change.
    Retry,
    Decommission,
    LoseMachine,
    Attest,
    Reinstall,
    TakeImage,
    RestoreImage,
    Approve,
}

/// The events to draw from. An event that is listed several times is more likely.
const ALL_EVENTS: &[Event] = &[
    Event::HoldNode,
    Event::ReleaseHolds,
    Event::ReleaseHolds,
    Event::ReleaseHolds,
    Event::BlockGroup,
    Event::Retry,
    Event::Decommission,
    Event::Decommission,
    Event::LoseMachine,
    Event::Attest,
    Event::Reinstall,
    Event::TakeImage,
    Event::RestoreImage,
    Event::Approve,
    Event::Approve,
    Event::Approve,
];
const IMAGE_EVENTS: &[Event] = &[Event::TakeImage, Event::RestoreImage];

impl World {
    /// Gives a random command for a node or the group, or changes a machine.
    pub fn random_maintenance(&mut self, member: usize) -> Result<(), Violation> {
        let id = self.random_node();
        match self.draw_maintenance_event() {
            Event::HoldNode => {
                let drain = self.rng.random_bool(DRAIN_CHANCE);
                self.change_node(member, &id, "node held", NodeChange::Hold { drain });
            }
            Event::ReleaseHolds => self.release_holds(member),
            Event::BlockGroup => self.block_changes_in_group(member),
            // If the node is leaving already, the operator cancels its decommission instead.
            Event::Retry | Event::Decommission if self.is_leaving(&id) => {
                self.change_node(member, &id, "asked to stay", NodeChange::Stay);
            }
            Event::Retry => self.change_node(member, &id, "tried again", NodeChange::Reconcile),
            Event::Decommission => {
                if self.can_spare(&id) {
                    let change = NodeChange::Decommission { attested: false };
                    self.change_node(member, &id, "decommissioned", change);
                }
            }
            Event::LoseMachine => {
                if self.can_spare(&id) && !is_pod(&id) {
                    self.lose_machine(&id);
                }
            }
            Event::Attest => {
                let has_attested = self.attest_lost_machine(member);
                if !has_attested {
                    self.attest_by_mistake(member);
                }
            }
            Event::Reinstall => {
                if !is_pod(&id) {
                    self.reinstall(&id);
                }
            }
            Event::TakeImage => self.take_image(&id),
            Event::RestoreImage => self.restore_image(&id),
            Event::Approve => self.approve(member),
        }
        Ok(())
    }

    fn draw_maintenance_event(&mut self) -> Event {
        // One test switches on the bug `OldStateAccepted`, to show that the simulation finds it.
        // That takes many restored machines, so the test draws no other events.
        let events = if Mutant::OldStateAccepted.is_planted() {
            IMAGE_EVENTS
        } else {
            ALL_EVENTS
        };
        let index: u32 = self.rng.random_range(0..events.len() as u32);
        events[index as usize]
    }

    /// Holds the group, or gives it a maintenance window that is closed.
    fn block_changes_in_group(&mut self, member: usize) {
        if self.rng.random_bool(GROUP_HOLD_CHANCE) {
            self.change_group(member, "group held", GroupChange::Hold);
        } else {
            // A window of one minute a week is practically always closed.
            let window = "Mon 00:00-00:01".parse().unwrap();
            self.change_group(member, "window closed", GroupChange::Windows(vec![window]));
        }
    }

    fn is_leaving(&self, id: &NodeId) -> bool {
        self.cluster
            .nodes
            .get(id)
            .is_some_and(|record| record.leaving.is_some())
    }

    /// Proposes a change of a node that the member knows, and counts it under `label`.
    fn change_node(
        &mut self,
        member: usize,
        node: &NodeId,
        label: &'static str,
        change: NodeChange,
    ) {
        if self.members[member].state.nodes.contains_key(node) {
            self.count(label);
            let command = Command::ChangeNode {
                node: node.clone(),
                change,
                reason: String::new(),
            };
            self.propose(member, vec![command], None);
        }
    }

    pub fn change_group(&mut self, member: usize, label: &'static str, change: GroupChange) {
        if self.members[member].state.groups.contains_key(&group()) {
            self.count(label);
            let command = Command::ChangeGroup {
                group: group(),
                change,
                reason: String::new(),
            };
            self.propose(member, vec![command], None);
        }
    }

    /// Releases all holds and opens all windows.
    pub fn release_holds(&mut self, member: usize) {
        let state = &self.members[member].state;
        let held: Vec<_> = state
            .nodes
            .iter()
            .filter(|(_, node)| node.hold.is_some())
            .map(|(id, _)| id.clone())
            .collect();
        let record = state.groups.get(&group());
        let is_held = record.is_some_and(|group| group.hold.is_some());
        let has_windows = record.is_some_and(|group| !group.windows.is_empty());

        for id in &held {
            self.change_node(member, id, "node let go", NodeChange::Unhold);
        }
        if is_held {
            self.change_group(member, "group let go", GroupChange::Unhold);
        }
        if has_windows {
            self.change_group(member, "window opened", GroupChange::Windows(Vec::new()));
        }
    }

    /// Whether enough other nodes are neither leaving nor held, and one of them has an Admin API.
    fn can_spare(&self, id: &NodeId) -> bool {
        let others: Vec<_> = self
            .nodes
            .keys()
            .filter(|other| *other != id)
            .filter(|other| {
                let record = self.cluster.nodes.get(*other);
                record.is_some_and(|record| record.leaving.is_none() && record.hold.is_none())
            })
            .collect();
        others.len() >= MIN_NODES
            && others
                .iter()
                .any(|node| self.nodes[*node].machine.has_admin_api)
    }

    /// Loses a machine, and all messages from and to it.
    fn lose_machine(&mut self, id: &NodeId) {
        self.count("machine lost");
        self.cut_off(id);
        self.nodes.remove(id);
        self.lost_nodes.insert(id.clone());
    }

    /// The registered nodes that are not connected to the member, except pods.
    fn disconnected_nodes(&self, member: usize) -> impl Iterator<Item = &NodeId> {
        let member = &self.members[member];
        member
            .state
            .nodes
            .keys()
            .filter(|id| !is_pod(id) && !member.inventory.is_connected(id))
    }

    /// Attests that a lost machine is gone. Returns whether there was one.
    fn attest_lost_machine(&mut self, member: usize) -> bool {
        let lost = self
            .disconnected_nodes(member)
            .find(|id| !self.nodes.contains_key(*id));
        let Some(id) = lost.cloned() else {
            return false;
        };
        self.change_node(
            member,
            &id,
            "attested",
            NodeChange::Decommission { attested: true },
        );
        true
    }

    /// Sometimes attests that a machine is gone although it is only unreachable.
    fn attest_by_mistake(&mut self, member: usize) {
        let unreachable = self
            .disconnected_nodes(member)
            .find(|id| self.can_spare(id));
        if let Some(id) = unreachable.cloned()
            && self.rng.random_bool(MISTAKEN_ATTESTATION_CHANCE)
        {
            self.change_node(
                member,
                &id,
                "attested rashly",
                NodeChange::Decommission { attested: true },
            );
        }
    }

    /// Takes the first agent off the member's list of rejected ones, and approves it if it still
    /// needs that.
    pub fn approve(&mut self, member: usize) {
        let inventory = &self.members[member].inventory;
        let rejection = inventory.with_fleet(|fleet| {
            fleet
                .refused
                .iter()
                .next()
                .map(|(id, rejection)| (id.clone(), rejection.clone()))
        });
        let Some((id, rejection)) = rejection else {
            return;
        };
        let connected = inventory.is_connected(&id);
        // Clear the rejection even if no approval follows, because its agent may no longer exist.
        inventory.clear_rejection(&id);

        // A pod needs no approval, unless a person decommissioned it.
        let needs_approval = !is_pod(&id) || self.members[member].state.gone.contains_key(&id);
        let is_agent_still_installed = self
            .nodes
            .get(&id)
            .is_some_and(|node| node.agent.ledger.nonce == rejection.nonce);
        let no_reason = String::new();
        if let Ok(command) =
            rejection.into_approval(&self.members[member].state, id, connected, no_reason)
            && needs_approval
            && is_agent_still_installed
        {
            self.count("approved");
            self.propose(member, vec![command], None);
        }
    }

    /// Reinstalls the machine under the same name.
    pub fn reinstall(&mut self, id: &NodeId) {
        self.cut_off(id);
        let serial = self.next_serial();
        let used = plugins_in_use(&self.entities);
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        node.machine = Machine::new(node.machine.has_admin_api);
        node.machine.is_unaccepted = true;
        // Kong stays down after this restart if it lacks a plugin that has configurations.
        node.machine.kong.stop();
        node.machine.start(&used);
        node.agent = Agent::new(id, serial);
        node.image = None;
        self.count("agent reinstalled");
    }

    /// Makes an image of the machine, if nothing is changing.
    pub fn take_image(&mut self, id: &NodeId) {
        let is_converged_permanent_node = !is_pod(id)
            && self.cluster.live_operations().next().is_none()
            && self.spec_mismatch(id).is_none();
        let node = self.node_mut(id);
        let is_agent_idle = node.agent.process.as_ref().is_some_and(Process::is_at_rest);
        let is_in_service = node.machine.kong.is_up && !node.machine.is_unaccepted;
        if is_converged_permanent_node && is_agent_idle && is_in_service {
            node.image = Some(Box::new(Image {
                ledger: node.agent.ledger.clone(),
                machine: node.machine.clone(),
            }));
        }
    }

    /// Restores the machine from its image.
    fn restore_image(&mut self, id: &NodeId) {
        // Skip a leaving node that has removed all its plugins. It may have reported that already,
        // and the leader would then forget a node to which the image has brought plugins back.
        if self.is_leaving(id) && self.nodes[id].machine.is_empty() {
            return;
        }
        let Some(image) = self.node_mut(id).image.take() else {
            return;
        };

        self.cut_off(id);
        // The image may have an older spec. Tell the checker that this step back is no violation.
        self.checker.forget_spec_version(&image.ledger.nonce);
        let used = plugins_in_use(&self.entities);
        let node = self.node_mut(id);
        node.machine = image.machine;
        node.machine.is_unaccepted = true;
        node.machine.may_have_stale_plugins = true;
        node.machine.kong.stop();
        node.machine.start(&used);
        node.agent.ledger = image.ledger;
        node.agent.start();
        self.count("agent set back");
    }

    /// Drops all messages of the machine, and all proposals that are based on them.
    fn cut_off(&mut self, id: &NodeId) {
        let streams: Vec<_> = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.sender.node == *id)
            .map(|(session, _)| *session)
            .collect();
        for session in streams {
            self.close_stream(session);
        }
        if let Some(node) = self.nodes.get_mut(id) {
            node.session = None;
        }
        self.members.iter_mut().for_each(|member| member.close(id));
        self.to_agents.retain(|envelope| envelope.node != *id);
        // Replacing a machine takes longer than an election, so by the time it is back, no former
        // leader believes that it still leads.
        self.retire_deposed_leaders();

        while let Some(index) = self.proposals.iter().position(|proposal| {
            proposal
                .commands
                .iter()
                .any(|command| relies_on_report(command, id))
        }) {
            self.lose_proposal(index);
        }
    }

    /// Updates the statistics and the simulated machines after a command was committed.
    pub fn react_to_commit(&mut self, command: &Command) {
        if let Command::ConcludeConfigs { refused, .. } = command {
            self.count("configurations applied");
            if refused.values().any(|why| why.code == Code::CONFIG_CHANGED) {
                self.count("revision conflicted at its write");
            }
        }
        if let Command::ChangeEphemeral { node, change } = command {
            self.react_to_pod_change(node, change);
        }
        let Command::ChangeNode { node, change, .. } = command else {
            return;
        };
        match change {
            NodeChange::Readmit { .. } => {
                self.count("let in again");
                // The group may have removed plugins while the node was out of the cluster.
                if !is_pod(node)
                    && let Some(node) = self.nodes.get_mut(node)
                {
                    node.machine.may_have_stale_plugins = true;
                }
            }
            NodeChange::Forget { .. } => {
                self.count("emptied and forgotten");
                // Most machines are switched off by then, but some keep running.
                if self.nodes.contains_key(node) && self.rng.random_bool(SWITCHED_OFF_CHANCE) {
                    self.cut_off(node);
                    self.nodes.remove(node);
                    if !is_pod(node) {
                        self.lost_nodes.insert(node.clone());
                    }
                }
            }
            _ => {}
        }
    }

    /// Removes the obstacles that need a person. The run calls this repeatedly once its faults have
    /// stopped, so that every operation can end.
    pub fn act_as_operator(&mut self) {
        let leader = self.leader;
        self.release_holds(leader);
        self.attest_lost_machine(leader);
        self.approve(leader);
        if !self.nodes.values().any(|node| node.machine.has_admin_api) {
            self.join_with_admin_api();
        }

        // Outside of an operation, an agent retries a failed change only if a person asks for it.
        let failed_nodes: Vec<_> = self
            .cluster
            .nodes
            .keys()
            .filter(|id| self.has_failed_outside_operation(id))
            .cloned()
            .collect();
        for id in &failed_nodes {
            self.change_node(leader, id, "tried again", NodeChange::Reconcile);
        }

        let stale_nodes: Vec<_> = self
            .nodes
            .keys()
            .filter(|id| self.has_stale_plugins(id))
            .cloned()
            .collect();
        for id in &stale_nodes {
            self.reinstall(id);
        }
    }

    fn has_failed_outside_operation(&self, id: &NodeId) -> bool {
        let Some(process) = self
            .nodes
            .get(id)
            .and_then(|node| node.agent.process.as_ref())
        else {
            return false;
        };
        let ledger = &process.ledger;
        ledger
            .spec
            .iter()
            .flat_map(|spec| &spec.plugins)
            .filter(|(_, plugin)| plugin.operation.is_empty())
            .any(|(name, plugin)| ledger.attempts.failure(name, plugin.grant).is_some())
    }

    /// Whether the node has plugins that were removed while it was away. They are in no spec, so
    /// its agent never deletes them.
    fn has_stale_plugins(&self, id: &NodeId) -> bool {
        let machine = &self.nodes[id].machine;
        if !machine.may_have_stale_plugins || !self.cluster.nodes.contains_key(id) {
            return false;
        }
        let spec = node_spec(&self.cluster, id);
        machine
            .stored
            .keys()
            .any(|plugin| !spec.plugins.contains_key(plugin))
    }
}

/// Whether a command is based on a report of this node.
fn relies_on_report(command: &Command, id: &NodeId) -> bool {
    match command {
        Command::Settle { verdicts, .. } => verdicts.contains_key(id),
        Command::RegisterNode { node, .. } => node == id,
        _ => false,
    }
}
