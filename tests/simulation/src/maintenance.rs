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
use super::chaos::{lose_proposal, random_node, retire_deposed_leaders};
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

/// Gives a random command for a node or the group, or changes a machine.
pub fn random_maintenance(world: &mut World, member: usize) -> Result<(), Violation> {
    let id = random_node(world);
    match draw_maintenance_event(world) {
        Event::HoldNode => {
            let drain = world.rng.random_bool(DRAIN_CHANCE);
            change_node(world, member, &id, "node held", NodeChange::Hold { drain });
        }
        Event::ReleaseHolds => release_holds(world, member),
        Event::BlockGroup => block_changes_in_group(world, member),
        // If the node is leaving already, the operator cancels its decommission instead.
        Event::Retry | Event::Decommission if is_leaving(world, &id) => {
            change_node(world, member, &id, "asked to stay", NodeChange::Stay);
        }
        Event::Retry => change_node(world, member, &id, "tried again", NodeChange::Reconcile),
        Event::Decommission => {
            if can_spare(world, &id) {
                let change = NodeChange::Decommission { attested: false };
                change_node(world, member, &id, "decommissioned", change);
            }
        }
        Event::LoseMachine => {
            if can_spare(world, &id) && !is_pod(&id) {
                lose_machine(world, &id);
            }
        }
        Event::Attest => {
            let has_attested = attest_lost_machine(world, member);
            if !has_attested {
                attest_by_mistake(world, member);
            }
        }
        Event::Reinstall => {
            if !is_pod(&id) {
                reinstall(world, &id);
            }
        }
        Event::TakeImage => take_image(world, &id),
        Event::RestoreImage => restore_image(world, &id),
        Event::Approve => approve(world, member),
    }
    Ok(())
}

fn draw_maintenance_event(world: &mut World) -> Event {
    // One test switches on the bug `OldStateAccepted`, to show that the simulation finds it.
    // That takes many restored machines, so the test draws no other events.
    let events = if Mutant::OldStateAccepted.is_planted() {
        IMAGE_EVENTS
    } else {
        ALL_EVENTS
    };
    let index: u32 = world.rng.random_range(0..events.len() as u32);
    events[index as usize]
}

/// Holds the group, or gives it a maintenance window that is closed.
fn block_changes_in_group(world: &mut World, member: usize) {
    if world.rng.random_bool(GROUP_HOLD_CHANCE) {
        change_group(world, member, "group held", GroupChange::Hold);
    } else {
        // A window of one minute a week is practically always closed.
        let window = "Mon 00:00-00:01".parse().unwrap();
        change_group(
            world,
            member,
            "window closed",
            GroupChange::Windows(vec![window]),
        );
    }
}

fn is_leaving(world: &World, id: &NodeId) -> bool {
    world
        .cluster
        .nodes
        .get(id)
        .is_some_and(|record| record.leaving.is_some())
}

/// Proposes a change of a node that the member knows, and counts it under `label`.
fn change_node(
    world: &mut World,
    member: usize,
    node: &NodeId,
    label: &'static str,
    change: NodeChange,
) {
    if world.members[member].state.nodes.contains_key(node) {
        world.count(label);
        let command = Command::ChangeNode {
            node: node.clone(),
            change,
            reason: String::new(),
        };
        world.propose(member, vec![command], None);
    }
}

pub fn change_group(world: &mut World, member: usize, label: &'static str, change: GroupChange) {
    if world.members[member].state.groups.contains_key(&group()) {
        world.count(label);
        let command = Command::ChangeGroup {
            group: group(),
            change,
            reason: String::new(),
        };
        world.propose(member, vec![command], None);
    }
}

/// Releases all holds and opens all windows.
pub fn release_holds(world: &mut World, member: usize) {
    let state = &world.members[member].state;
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
        change_node(world, member, id, "node let go", NodeChange::Unhold);
    }
    if is_held {
        change_group(world, member, "group let go", GroupChange::Unhold);
    }
    if has_windows {
        change_group(
            world,
            member,
            "window opened",
            GroupChange::Windows(Vec::new()),
        );
    }
}

/// Whether enough other nodes are neither leaving nor held, and one of them has an Admin API.
fn can_spare(world: &World, id: &NodeId) -> bool {
    let others: Vec<_> = world
        .nodes
        .keys()
        .filter(|other| *other != id)
        .filter(|other| {
            let record = world.cluster.nodes.get(*other);
            record.is_some_and(|record| record.leaving.is_none() && record.hold.is_none())
        })
        .collect();
    others.len() >= MIN_NODES
        && others
            .iter()
            .any(|node| world.nodes[*node].machine.has_admin_api)
}

/// Loses a machine, and all messages from and to it.
fn lose_machine(world: &mut World, id: &NodeId) {
    world.count("machine lost");
    cut_off(world, id);
    world.nodes.remove(id);
    world.lost_nodes.insert(id.clone());
}

/// The registered nodes that are not connected to the member, except pods.
fn disconnected_nodes(world: &World, member: usize) -> impl Iterator<Item = &NodeId> {
    let member = &world.members[member];
    member
        .state
        .nodes
        .keys()
        .filter(|id| !is_pod(id) && !member.inventory.is_connected(id))
}

/// Attests that a lost machine is gone. Returns whether there was one.
fn attest_lost_machine(world: &mut World, member: usize) -> bool {
    let lost = disconnected_nodes(world, member).find(|id| !world.nodes.contains_key(*id));
    let Some(id) = lost.cloned() else {
        return false;
    };
    change_node(
        world,
        member,
        &id,
        "attested",
        NodeChange::Decommission { attested: true },
    );
    true
}

/// Sometimes attests that a machine is gone although it is only unreachable.
fn attest_by_mistake(world: &mut World, member: usize) {
    let unreachable = disconnected_nodes(world, member).find(|id| can_spare(world, id));
    if let Some(id) = unreachable.cloned()
        && world.rng.random_bool(MISTAKEN_ATTESTATION_CHANCE)
    {
        change_node(
            world,
            member,
            &id,
            "attested rashly",
            NodeChange::Decommission { attested: true },
        );
    }
}

/// Takes the first agent off the member's list of rejected ones, and approves it if it still
/// needs that.
pub fn approve(world: &mut World, member: usize) {
    let inventory = &world.members[member].inventory;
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
    let needs_approval = !is_pod(&id) || world.members[member].state.gone.contains_key(&id);
    let is_agent_still_installed = world
        .nodes
        .get(&id)
        .is_some_and(|node| node.agent.ledger.nonce == rejection.nonce);
    let no_reason = String::new();
    if let Ok(command) =
        rejection.into_approval(&world.members[member].state, id, connected, no_reason)
        && needs_approval
        && is_agent_still_installed
    {
        world.count("approved");
        world.propose(member, vec![command], None);
    }
}

/// Reinstalls the machine under the same name.
pub fn reinstall(world: &mut World, id: &NodeId) {
    cut_off(world, id);
    let serial = world.next_serial();
    let used = plugins_in_use(&world.entities);
    let Some(node) = world.nodes.get_mut(id) else {
        return;
    };
    node.machine = Machine::new(node.machine.has_admin_api);
    node.machine.is_unaccepted = true;
    // Kong stays down after this restart if it lacks a plugin that has configurations.
    node.machine.kong.stop();
    node.machine.start(&used);
    node.agent = Agent::new(id, serial);
    node.image = None;
    world.count("agent reinstalled");
}

/// Makes an image of the machine, if nothing is changing.
pub fn take_image(world: &mut World, id: &NodeId) {
    let is_converged_permanent_node = !is_pod(id)
        && world.cluster.live_operations().next().is_none()
        && world.spec_mismatch(id).is_none();
    let node = world.node_mut(id);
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
fn restore_image(world: &mut World, id: &NodeId) {
    // Skip a leaving node that has removed all its plugins. It may have reported that already,
    // and the leader would then forget a node to which the image has brought plugins back.
    if is_leaving(world, id) && world.nodes[id].machine.is_empty() {
        return;
    }
    let Some(image) = world.node_mut(id).image.take() else {
        return;
    };

    cut_off(world, id);
    // The image may have an older spec. Tell the checker that this step back is no violation.
    world.checker.forget_spec_version(&image.ledger.nonce);
    let used = plugins_in_use(&world.entities);
    let node = world.node_mut(id);
    node.machine = image.machine;
    node.machine.is_unaccepted = true;
    node.machine.may_have_stale_plugins = true;
    node.machine.kong.stop();
    node.machine.start(&used);
    node.agent.ledger = image.ledger;
    node.agent.start();
    world.count("agent set back");
}

/// Drops all messages of the machine, and all proposals that are based on them.
fn cut_off(world: &mut World, id: &NodeId) {
    let streams: Vec<_> = world
        .streams
        .iter()
        .filter(|(_, stream)| stream.sender.node == *id)
        .map(|(session, _)| *session)
        .collect();
    for session in streams {
        world.close_stream(session);
    }
    if let Some(node) = world.nodes.get_mut(id) {
        node.session = None;
    }
    world.members.iter_mut().for_each(|member| member.close(id));
    world.to_agents.retain(|envelope| envelope.node != *id);
    // Replacing a machine takes longer than an election, so by the time it is back, no former
    // leader believes that it still leads.
    retire_deposed_leaders(world);

    while let Some(index) = world.proposals.iter().position(|proposal| {
        proposal
            .commands
            .iter()
            .any(|command| relies_on_report(command, id))
    }) {
        lose_proposal(world, index);
    }
}

/// Updates the statistics and the simulated machines after a command was committed.
pub fn react_to_commit(world: &mut World, command: &Command) {
    if let Command::ConcludeConfigs { refused, .. } = command {
        world.count("configurations applied");
        if refused.values().any(|why| why.code == Code::CONFIG_CHANGED) {
            world.count("revision conflicted at its write");
        }
    }
    if let Command::ChangeEphemeral { node, change } = command {
        world.react_to_pod_change(node, change);
    }
    let Command::ChangeNode { node, change, .. } = command else {
        return;
    };
    match change {
        NodeChange::Readmit { .. } => {
            world.count("let in again");
            // The group may have removed plugins while the node was out of the cluster.
            if !is_pod(node)
                && let Some(node) = world.nodes.get_mut(node)
            {
                node.machine.may_have_stale_plugins = true;
            }
        }
        NodeChange::Forget { .. } => {
            world.count("emptied and forgotten");
            // Most machines are switched off by then, but some keep running.
            if world.nodes.contains_key(node) && world.rng.random_bool(SWITCHED_OFF_CHANCE) {
                cut_off(world, node);
                world.nodes.remove(node);
                if !is_pod(node) {
                    world.lost_nodes.insert(node.clone());
                }
            }
        }
        _ => {}
    }
}

/// Removes the obstacles that need a person. The run calls this repeatedly once its faults have
/// stopped, so that every operation can end.
pub fn act_as_operator(world: &mut World) {
    let leader = world.leader;
    release_holds(world, leader);
    attest_lost_machine(world, leader);
    approve(world, leader);
    if !world.nodes.values().any(|node| node.machine.has_admin_api) {
        world.join_with_admin_api();
    }

    // Outside of an operation, an agent retries a failed change only if a person asks for it.
    let failed_nodes: Vec<_> = world
        .cluster
        .nodes
        .keys()
        .filter(|id| has_failed_outside_operation(world, id))
        .cloned()
        .collect();
    for id in &failed_nodes {
        change_node(world, leader, id, "tried again", NodeChange::Reconcile);
    }

    let stale_nodes: Vec<_> = world
        .nodes
        .keys()
        .filter(|id| has_stale_plugins(world, id))
        .cloned()
        .collect();
    for id in &stale_nodes {
        reinstall(world, id);
    }
}

fn has_failed_outside_operation(world: &World, id: &NodeId) -> bool {
    let Some(process) = world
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
fn has_stale_plugins(world: &World, id: &NodeId) -> bool {
    let machine = &world.nodes[id].machine;
    if !machine.may_have_stale_plugins || !world.cluster.nodes.contains_key(id) {
        return false;
    }
    let spec = node_spec(&world.cluster, id);
    machine
        .stored
        .keys()
        .any(|plugin| !spec.plugins.contains_key(plugin))
}

/// Whether a command is based on a report of this node.
fn relies_on_report(command: &Command, id: &NodeId) -> bool {
    match command {
        Command::Settle { verdicts, .. } => verdicts.contains_key(id),
        Command::RegisterNode { node, .. } => node == id,
        _ => false,
    }
}
