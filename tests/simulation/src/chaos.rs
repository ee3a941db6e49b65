//! The first phase of a *schedule*, the simulated run of one seed: random events, some of them
//! faults.
//!
//! A *member* is a replica of the control plane, and a *deposed* leader is one that was replaced
//! but has not noticed. An *entity* is a plugin configuration in Kong.
//!
//! [`random_event`] draws one event by the weights in [`EVENT_WEIGHTS`].
//! Adding or reordering a random draw changes every schedule, including those of the recorded
//! seeds.

use kctl_protocol::name::NodeId;
use kctl_state::state::operation::{Operation, OperationKind};
use rand::RngExt as _;

use super::agent::plugins_in_use;
use super::configs::schedule::change_configs;
use super::invariants::Violation;
use super::maintenance::random_maintenance;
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

pub fn random_node(world: &mut World) -> NodeId {
    let index = world.rng.random_range(0..world.nodes.len());
    world.nodes.keys().nth(index).cloned().unwrap()
}

/// Draws one of `choices`, each with a chance in proportion to its weight.
fn draw_by_weight<T: Copy>(world: &mut World, choices: &[(T, i32)]) -> T {
    let total: i32 = choices.iter().map(|(_, weight)| weight).sum();
    let mut ticket = world.rng.random_range(0..total);
    for &(choice, weight) in choices {
        if ticket < weight {
            return choice;
        }
        ticket -= weight;
    }
    unreachable!("the ticket is below the sum of the weights")
}

/// Advances the clock, and lets one random thing happen.
pub fn random_event(world: &mut World) -> Result<(), Violation> {
    world.events += 1;
    let ms = if world.rng.random_bool(PAUSE_CHANCE) {
        PAUSE_MS
    } else {
        world.rng.random_range(0..MAX_TICK_MS)
    };
    world.now = world.now.plus_ms(ms);

    if world.pods.are_enabled() {
        let was_pod_event = world.churn_pods()?;
        if was_pod_event {
            return Ok(());
        }
    }
    if world.nodes.is_empty() {
        // A delayed decommission can take away the last node, but most events below need one.
        world.join();
    }
    if world.configures && world.config_rng.random_bool(CONFIG_CHANGE_CHANCE) {
        change_configs(world)?;
    }

    match draw_by_weight(world, &EVENT_WEIGHTS) {
        Event::RunAgent => run_random_agent(world)?,
        Event::Maintain => {
            let member = random_acting_leader(world);
            random_maintenance(world, member)?;
        }
        Event::DeliverToMember => deliver_some_to_member(world),
        Event::DeliverToAgent => deliver_one_to_agent(world),
        Event::Plan => {
            let member = random_acting_leader(world);
            world.plan(member)?;
            world.send_specs(member);
        }
        Event::Commit if world.proposals.is_empty() => {}
        Event::Commit => commit_random_proposal(world)?,
        Event::RequestOrAbort => request_or_abort(world),
        Event::CatchUpMember => {
            let member = random_member(world);
            world.members[member].catch_up(&world.log);
        }
        Event::EndOldWorkers => end_oldest_workers(world),
        Event::CreateEntity => create_entity(world),
        Event::InjectFault => inject_fault(world)?,
    }
    Ok(())
}

fn run_random_agent(world: &mut World) -> Result<(), Violation> {
    let id = random_node(world);
    if world.nodes[&id].session.is_none() {
        let member = if world.rng.random_bool(CONNECT_TO_LEADER_CHANCE) {
            world.leader
        } else {
            random_member(world)
        };
        if !world.partitions.contains(&(id.clone(), member)) {
            world.connect(&id, member);
        }
    }
    for _ in 0..world.rng.random_range(BURST_LENGTH) {
        if !world.step_agent(&id)? {
            break;
        }
    }
    Ok(())
}

/// Commits a proposal, usually the oldest.
fn commit_random_proposal(world: &mut World) -> Result<(), Violation> {
    let index = if world.rng.random_bool(COMMIT_IN_ORDER_CHANCE) {
        0
    } else {
        world.rng.random_range(0..world.proposals.len())
    };
    world.commit(index)
}

fn request_or_abort(world: &mut World) {
    let member = random_acting_leader(world);
    // Abort most often when it is too late, because the cluster must then refuse.
    let is_too_late = world
        .cluster
        .live_operations()
        .any(Operation::is_past_point_of_no_return);
    let abort_chance = if is_too_late {
        LATE_ABORT_CHANCE
    } else {
        ABORT_CHANCE
    };
    if world.rng.random_bool(abort_chance) && world.abort(member) {
        return;
    }
    if world.request(member).is_some() {
        world.count("requested");
    }
}

fn end_oldest_workers(world: &mut World) {
    let id = random_node(world);
    let old_sets = &mut world.node_mut(&id).machine.kong.old_workers;
    if !old_sets.is_empty() {
        old_sets.remove(0);
    }
}

pub fn random_member(world: &mut World) -> usize {
    world.rng.random_range(0..MEMBERS)
}

/// A member that believes that it leads: the leader, or a deposed one.
fn random_acting_leader(world: &mut World) -> usize {
    let member = random_member(world);
    if world.members[member].leads {
        member
    } else {
        world.leader
    }
}

fn deliver_some_to_member(world: &mut World) {
    let ready: Vec<u64> = world
        .streams
        .iter()
        .filter(|(_, stream)| {
            !stream.blocked
                && !stream.queue.is_empty()
                && !world
                    .partitions
                    .contains(&(stream.sender.node.clone(), stream.to))
        })
        .map(|(id, _)| *id)
        .collect();
    if !ready.is_empty() {
        let session = ready[world.rng.random_range(0..ready.len())];
        for _ in 0..world.rng.random_range(BURST_LENGTH) {
            world.deliver_to_member(session);
        }
    }
}

fn deliver_one_to_agent(world: &mut World) {
    if world.to_agents.is_empty() {
        return;
    }
    let random_index = world.rng.random_range(0..world.to_agents.len());
    let index = if world.rng.random_bool(DELIVER_IN_ORDER_CHANCE) {
        0
    } else {
        random_index
    };
    let envelope = &world.to_agents[index];
    if let Some(stream) = world.streams.get(&envelope.session)
        && world
            .partitions
            .contains(&(envelope.node.clone(), stream.to))
    {
        return;
    }

    if index > 0 {
        world.count("spec reordered");
    }
    if world.rng.random_bool(DUPLICATE_SPEC_CHANCE) {
        world.count("spec duplicated");
        world.deliver_copy_of_spec(index);
    } else {
        world.deliver_to_agent(index);
    }
}

fn inject_fault(world: &mut World) -> Result<(), Violation> {
    let id = random_node(world);
    match draw_by_weight(world, &DISRUPTION_WEIGHTS) {
        Disruption::CutStream => cut_stream(world, &id),
        Disruption::Partition => partition_from_random_member(world, id),
        Disruption::HealPartitions => world.partitions.clear(),
        Disruption::ReplaceLeader(loss) => elect(world, loss)?,
        Disruption::RetireDeposedLeaders => retire_deposed_leaders(world),
        Disruption::LoseProposal if world.proposals.is_empty() => {}
        Disruption::LoseProposal => {
            world.count("proposal lost");
            let index = world.rng.random_range(0..world.proposals.len());
            lose_proposal(world, index);
        }
        Disruption::KillAgent => kill_and_restart_agent(world, &id),
        Disruption::JoinNode if world.nodes.len() >= MAX_NODES => {}
        Disruption::JoinNode => {
            world.count("node joined");
            world.join();
        }
        Disruption::CreateEntity => create_entity(world),
        Disruption::ShiftClock => shift_random_clock(world),
        Disruption::StopOrStartKong => stop_or_start_kong(world, &id),
        Disruption::StartKongsAndMaybeBreakRelease => {
            start_stopped_kongs(world);
            if world.rng.random_bool(BREAK_RELEASE_CHANCE) {
                break_release(world, &id);
            }
        }
        Disruption::DeleteEntity => delete_entity_or_its_route(world),
    }
    Ok(())
}

fn partition_from_random_member(world: &mut World, id: NodeId) {
    let member = random_member(world);
    world.count("partition");
    world.partitions.insert((id, member));
}

pub fn kill_and_restart_agent(world: &mut World, id: &NodeId) {
    world.count("agent killed");
    let node = world.node_mut(id);
    node.agent.start();
    node.session = None;
}

/// Makes the clock of a member jump. Leases rely on steady clocks, so their check is suspended.
fn shift_random_clock(world: &mut World) {
    let member = random_member(world);
    world.count("clock jumped");
    world.checker.churn.suspend_lease_check(world.now);
    world.members[member].ahead_ms = world.rng.random_range(0..MAX_CLOCK_JUMP_MS);
}

/// A person deletes an entity in Kong, or its route. Kong then deletes the entity with the
/// route, and refuses to re-create it.
fn delete_entity_or_its_route(world: &mut World) {
    let keeps_route = world.rng.random_bool(KEEP_ROUTE_CHANCE);
    let Some(entity) = world.entities.keys().next().cloned() else {
        return;
    };
    world.remove_by_hand(|id, _| *id == entity);
    if keeps_route {
        world.count("removed by hand");
    } else {
        world.orphans.insert(entity);
        world.count("route deleted");
    }
}

fn cut_stream(world: &mut World, id: &NodeId) {
    let Some(session) = world.nodes[id].session else {
        return;
    };
    world.count("stream cut");
    // Messages on the way can still arrive, or not.
    if world.rng.random_bool(LOSE_MESSAGES_CHANCE) {
        world.close_stream(session.id);
    } else {
        world.node_mut(id).session = None;
    }
}

fn stop_or_start_kong(world: &mut World, id: &NodeId) {
    let used = plugins_in_use(&world.entities);
    let machine = &mut world.node_mut(id).machine;
    if machine.kong.is_up {
        machine.kong.stop();
        world.count("Kong stopped");
    } else {
        machine.start(&used);
    }
}

fn start_stopped_kongs(world: &mut World) {
    let used = plugins_in_use(&world.entities);
    for node in world
        .nodes
        .values_mut()
        .filter(|node| !node.machine.kong.is_up)
    {
        node.machine.start(&used);
    }
}

/// Makes a random release fail to load on this node.
fn break_release(world: &mut World, id: &NodeId) {
    let name = plugin(world.rng.random_range(0..PLUGINS.len()));
    let digest = digest(&name, world.rng.random_range(VERSIONS));
    let node = world.node_mut(id);

    // A release that runs does not break by itself.
    let loaded = node.machine.kong.loaded.get(&name).and_then(Option::as_ref);
    let proven = node.agent.ledger.proven.listed.get(&name);
    if loaded.is_some_and(|placement| placement.digest == digest)
        || proven.is_some_and(|release| release.digest == digest)
    {
        return;
    }
    node.machine.broken.insert(digest);
    world.count("release broken on a node");
}

/// Creates an entity through a node that has loaded the plugin, preferably of a plugin that is
/// being removed.
fn create_entity(world: &mut World) {
    let being_removed = world
        .cluster
        .live_operations()
        .find(|operation| operation.kind == OperationKind::Remove && operation.cursor > 0)
        .map(|removal| removal.plugin.clone());
    let random_plugin = plugin(world.rng.random_range(0..PLUGINS.len()));
    let name = match being_removed {
        Some(name) if world.rng.random_bool(ENTITY_OF_REMOVAL_CHANCE) => name,
        _ => random_plugin,
    };

    if world.accepts_entities_of(&name) {
        let serial = world.next_serial();
        world.count("entity created");
        world.add_trace(|| format!("entity e{serial} of {name}"));
        world.entities.insert(format!("e{serial}"), name);
    }
}

/// Drops a proposal, and releases the planner or the stream that waits for it.
pub fn lose_proposal(world: &mut World, index: usize) {
    let proposal = world.proposals.remove(index);
    let member = &mut world.members[proposal.from];
    if member.planning == Some(proposal.id) {
        member.planning = None;
    }
    if let Some(report) = proposal.waiting_report {
        world.close_stream(report.sender.session);
    }
}

/// Makes another member the leader. Checks invariant I10: the same log gives the same state.
pub fn elect(world: &mut World, loss: LeaderLoss) -> Result<(), Violation> {
    let former = world.leader;
    match loss {
        LeaderLoss::Crashed => {
            world.count("leader crashed");
            world.members[former].step_down();
        }
        LeaderLoss::Deposed => {
            world.count("leader deposed unawares");
            world.members[former].deposed_at.get_or_insert(world.now);
        }
    }

    let leader = (former + world.rng.random_range(1..MEMBERS)) % MEMBERS;
    world.leader = leader;
    world.members[leader].catch_up(&world.log);
    if world.members[leader].state != world.cluster {
        return Err(Violation::new(
            "I10",
            format!("member {leader} has another state"),
        ));
    }
    world.members[leader].lead(world.now);
    close_streams_to_followers(world);
    Ok(())
}

/// Lets every deposed leader notice that it no longer leads.
pub fn retire_deposed_leaders(world: &mut World) {
    for (index, member) in world.members.iter_mut().enumerate() {
        if index != world.leader {
            member.step_down();
        }
    }
    close_streams_to_followers(world);
}

fn close_streams_to_followers(world: &mut World) {
    let sessions: Vec<u64> = world
        .streams
        .iter()
        .filter(|(_, stream)| !world.members[stream.to].leads)
        .map(|(id, _)| *id)
        .collect();
    sessions
        .into_iter()
        .for_each(|session| world.close_stream(session));
}
