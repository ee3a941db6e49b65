//! The faults of a trial. Each lasts for some rounds, and then ends by itself.

use kctl_protocol::name::NodeId;
use kctl_protocol::spec::NodeStatus;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::agent::plugins_in_use;
use super::chaos::{LeaderLoss, elect, random_node};
use super::clients::Clients;
use super::invariants::CheckResult;
use super::recovery::ROUND_MS;
use super::world::{MEMBERS, World};

/// The round in which a fault begins, and for how many it lasts.
const FAULT_START: std::ops::Range<usize> = 0..24;
const FAULT_ROUNDS: [usize; 6] = [1, 4, 10, 24, 50, 90];
/// After a reboot, Kong may serve for up to so many rounds before its agent runs.
const MAX_AGENT_DELAY: usize = 24;
/// The chance that a fault hits all nodes rather than one.
const EVERYWHERE_CHANCE: f64 = 0.3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    AgentRestart,
    KongRestart,
    MachineRestart,
    /// The machine comes back with empty logs, as a container does.
    LostLogs,
    LeaderRestart,
    Partition,
    FullLogs,
}

pub const FAULT_KINDS: [FaultKind; 7] = [
    FaultKind::AgentRestart,
    FaultKind::KongRestart,
    FaultKind::MachineRestart,
    FaultKind::LostLogs,
    FaultKind::LeaderRestart,
    FaultKind::Partition,
    FaultKind::FullLogs,
];

#[derive(Debug)]
pub struct Fault {
    pub kind: FaultKind,
    pub nodes: Vec<NodeId>,
    /// The rounds in which the agent is stopped, the link is cut or the disk is full.
    pub rounds: std::ops::Range<usize>,
    /// For how many rounds Kong is stopped, if it is.
    pub kong_rounds: usize,
}

pub fn draw_fault(world: &mut World, kinds: &[FaultKind]) -> Fault {
    let kind = *kinds.choose(&mut world.rng).unwrap();
    let nodes = if world.rng.random_bool(EVERYWHERE_CHANCE) {
        world.nodes.keys().cloned().collect()
    } else {
        vec![random_node(world)]
    };
    let start = world.rng.random_range(FAULT_START);
    let kong_rounds = *FAULT_ROUNDS.choose(&mut world.rng).unwrap();
    let agent_delay = match kind {
        FaultKind::MachineRestart | FaultKind::LostLogs => {
            world.rng.random_range(0..=MAX_AGENT_DELAY)
        }
        _ => 0,
    };
    Fault {
        kind,
        nodes,
        rounds: start..start + kong_rounds + agent_delay,
        kong_rounds,
    }
}

/// Begins or ends the fault, if this is its round.
pub fn advance_fault(world: &mut World, fault: &Fault, round: usize) -> CheckResult {
    if fault.kind == FaultKind::LeaderRestart && round == fault.rounds.start {
        return elect(world, LeaderLoss::Crashed);
    }
    for id in &fault.nodes {
        if round == fault.rounds.start {
            begin_fault(world, fault, id);
        } else if round == fault.rounds.end {
            end_fault(world, fault.kind, id)?;
        }
    }
    Ok(())
}

fn begin_fault(world: &mut World, fault: &Fault, id: &NodeId) {
    match fault.kind {
        FaultKind::AgentRestart => {
            world.count("agent restarted");
            stop_agent(world, id);
        }
        FaultKind::KongRestart => {
            world.count("Kong restarted");
            stop_kong(world, id, fault.kong_rounds);
        }
        FaultKind::MachineRestart | FaultKind::LostLogs => {
            world.count("machine restarted");
            stop_agent(world, id);
            stop_kong(world, id, fault.kong_rounds);
        }
        FaultKind::Partition => {
            world.count("node cut off");
            world
                .partitions
                .extend((0..MEMBERS).map(|member| (id.clone(), member)));
            disconnect(world, id);
        }
        FaultKind::FullLogs => {
            world.count("log disk full");
            clients_of(world, id).is_disk_full = true;
        }
        FaultKind::LeaderRestart => {}
    }
    if fault.kind == FaultKind::LostLogs {
        world.count("logs lost");
        clients_of(world, id).log.clear();
    }
}

fn end_fault(world: &mut World, kind: FaultKind, id: &NodeId) -> CheckResult {
    match kind {
        FaultKind::AgentRestart | FaultKind::MachineRestart | FaultKind::LostLogs => {
            return start_agent(world, id);
        }
        FaultKind::Partition => world.partitions.retain(|(node, _)| node != id),
        FaultKind::FullLogs => clients_of(world, id).is_disk_full = false,
        FaultKind::KongRestart | FaultKind::LeaderRestart => {}
    }
    Ok(())
}

/// An agent connects before its first turn, so the leader plans with nothing but Kong's facts.
fn start_agent(world: &mut World, id: &NodeId) -> CheckResult {
    disconnect(world, id);
    let in_use = plugins_in_use(&world.entities);
    let node = world.node_mut(id);
    node.agent.start();
    node.agent.process.as_mut().unwrap().status = Some(NodeStatus {
        kong: node.machine.observe(&in_use).facts,
        ..NodeStatus::default()
    });
    if !world.partitions.contains(&(id.clone(), world.leader)) {
        world.connect(id, world.leader);
    }
    world.run_control_plane().map(drop)
}

fn stop_agent(world: &mut World, id: &NodeId) {
    world.node_mut(id).agent.process = None;
    disconnect(world, id);
}

fn stop_kong(world: &mut World, id: &NodeId, rounds: usize) {
    let until = world.now.plus_ms((rounds as u64 + 1) * ROUND_MS);
    let machine = &mut world.node_mut(id).machine;
    machine.kong.stop();
    machine.stopped_until = machine.stopped_until.max(until);
}

fn disconnect(world: &mut World, id: &NodeId) {
    if let Some(session) = world.nodes[id].session {
        world.close_stream(session.id);
    }
}

fn clients_of<'a>(world: &'a mut World, id: &NodeId) -> &'a mut Clients {
    world.node_mut(id).machine.clients.as_mut().unwrap()
}
