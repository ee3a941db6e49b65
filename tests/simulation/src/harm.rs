//! Lets harm and faults meet. A *trial* makes one change under traffic, which may be harmful, and
//! draws faults at random moments of it.
//!
//! The laws (I33):
//!
//! - A change after which a busy route answers only 5xx never succeeds, and such a release never
//!   gets past the first wave.
//! - A healthy change succeeds on all nodes. It may pause on the way, but `resume` ends that.
//!   The exception is a Kong that stops between its reload and the proof, which fails the proof.
//! - A node that is only cut off serves a harmful release for at most [`MAX_UNATTENDED_MS`].

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::NodeStatus;
use kctl_state::state::operation::{Operation, PauseCause, Phase, StepKind, StepPhase};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::agent::plugins_in_use;
use super::chaos::LeaderLoss;
use super::chaos::{elect, random_node};
use super::clients::{Clients, GOOD_VERSION, HARMFUL_VERSION, Harm, TESTED_PLUGIN};
use super::configs::checked::set_checked_value;
use super::control::group;
use super::invariants::{CheckResult, Violation, require};
use super::recovery::ROUND_MS;
use super::requests::{self, digest, plugin};
use super::traffic::{Change, unchecked_policy, watched_policy};
use super::traffic::{begin, serve};
use super::world::{MEMBERS, World};

const LAW: &str = "I33";
const FORMER_VERSION: u32 = 100;
const MAX_UNATTENDED_MS: u64 = 30_000;
/// Longer than any faults of a trial together.
const NODE_DEADLINE_MS: u64 = 300_000;
const MAX_ROUNDS: usize = 800;

const HARMFUL_CHANCE: f64 = 0.6;
const VALUE_CHANCE: f64 = 0.3;
const SINGLE_WAVE_CHANCE: f64 = 0.2;
/// The chance that a fault hits all nodes rather than one.
const EVERYWHERE_CHANCE: f64 = 0.3;
/// The chance that a person who resumes a healthy change first frees the disks.
const MEND_CHANCE: f64 = 0.5;
const HARMS: [Harm; 4] = [
    Harm::FailsEveryRequest,
    Harm::FailsItsRoutes,
    Harm::FailsOneRoute,
    Harm::Throws,
];
const REQUEST_INTERVALS_MS: [u64; 3] = [50, 200, 1_000];
/// With few steps in a round, faults also hit in the middle of a reload.
const AGENT_STEPS: [usize; 3] = [2, 5, 16];
const FAULT_COUNT: std::ops::RangeInclusive<usize> = 1..=3;
/// The round in which a fault begins, and for how many it lasts.
const FAULT_START: std::ops::Range<usize> = 0..24;
const FAULT_ROUNDS: [usize; 6] = [1, 4, 10, 24, 50, 90];
/// After a reboot, Kong may serve for up to so many rounds before its agent runs.
const MAX_AGENT_DELAY: usize = 24;

/// Counters that must be raised in a large number of trials.
pub const REQUIRED_FAULTS: [&str; 12] = [
    "agent restarted",
    "Kong restarted",
    "machine restarted",
    "leader crashed",
    "node cut off",
    "logs lost",
    "log disk full",
    "rolled back without a leader",
    "paused, because blind",
    "harmful release stopped",
    "harmful value stopped",
    "healthy change ended whole",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    AgentRestart,
    KongRestart,
    MachineRestart,
    /// The machine comes back with empty logs, as a container does.
    LostLogs,
    LeaderRestart,
    Partition,
    FullLogs,
}

const FAULT_KINDS: [FaultKind; 7] = [
    FaultKind::AgentRestart,
    FaultKind::KongRestart,
    FaultKind::MachineRestart,
    FaultKind::LostLogs,
    FaultKind::LeaderRestart,
    FaultKind::Partition,
    FaultKind::FullLogs,
];

#[derive(Debug)]
struct Fault {
    kind: FaultKind,
    nodes: Vec<NodeId>,
    /// The rounds in which the agent is stopped, the link is cut or the disk is full.
    rounds: std::ops::Range<usize>,
    /// For how many rounds Kong is stopped, if it is.
    kong_rounds: usize,
}

#[derive(Debug)]
enum Subject {
    Release(OperationId),
    Value { revision: u32 },
}

pub fn try_harm_with_faults(world: &mut World) -> CheckResult {
    install_former_release(world)?;
    let clients = Clients {
        harm: *HARMS.choose(&mut world.rng).unwrap(),
        interval_ms: *REQUEST_INTERVALS_MS.choose(&mut world.rng).unwrap(),
        ..Clients::default()
    };
    serve(world, &clients)?;
    world.agent_steps_per_round = *AGENT_STEPS.choose(&mut world.rng).unwrap();

    let is_harmful = world.rng.random_bool(HARMFUL_CHANCE);
    let subject = begin_change(world, is_harmful)?;
    let faults: Vec<_> = (0..world.rng.random_range(FAULT_COUNT))
        .map(|_| draw_fault(world))
        .collect();
    let trial = format!(
        "{subject:?}, harmful: {is_harmful}, {:?} every {} ms, {faults:?}",
        clients.harm, clients.interval_ms
    );

    for round in 0..MAX_ROUNDS {
        for fault in &faults {
            advance_fault(world, fault, round)?;
        }
        world.run_round()?;
        let has_ended = match &subject {
            Subject::Release(id) => check_release(world, id, is_harmful),
            Subject::Value { revision } => check_value(world, *revision, is_harmful),
        };
        if has_ended
            .map_err(|violation| Violation::new(LAW, format!("{}; {trial}", violation.detail)))?
        {
            return check_cut_off_nodes(world, &subject, &faults);
        }
    }
    let waiting = &world.members[world.leader].waiting;
    Err(Violation::new(
        LAW,
        format!("the change still waits for {waiting:?}; {trial}"),
    ))
}

fn install_former_release(world: &mut World) -> CheckResult {
    world.chaos = false;
    begin(world, Change::UpgradeTo(FORMER_VERSION), unchecked_policy())?;
    world.converge()?;
    world
        .entities
        .insert("tested".into(), plugin(TESTED_PLUGIN));
    Ok(())
}

fn begin_change(world: &mut World, is_harmful: bool) -> Result<Subject, Violation> {
    if world.rng.random_bool(VALUE_CHANCE) {
        let revision = set_checked_value(world, is_harmful);
        world.run_control_plane()?;
        return Ok(Subject::Value { revision });
    }
    let mut policy = v1::RolloutPolicy {
        node_deadline_ms: NODE_DEADLINE_MS,
        ..watched_policy()
    };
    if world.rng.random_bool(SINGLE_WAVE_CHANCE) {
        policy.waves = vec!["100%".into()];
        policy.max_parallel = "100%".into();
    }
    let version = if is_harmful {
        HARMFUL_VERSION
    } else {
        GOOD_VERSION
    };
    let id = begin(world, Change::UpgradeTo(version), policy)?;
    world.run_control_plane()?;
    Ok(Subject::Release(id))
}

fn draw_fault(world: &mut World) -> Fault {
    let kind = *FAULT_KINDS.choose(&mut world.rng).unwrap();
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
fn advance_fault(world: &mut World, fault: &Fault, round: usize) -> CheckResult {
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

/// Checks the laws, and answers a pause as a person would. Returns whether the change has ended.
fn check_release(world: &mut World, id: &OperationId, is_harmful: bool) -> Result<bool, Violation> {
    let operation = &world.cluster.operations[id];
    require(
        LAW,
        !is_harmful || !has_passed_first_wave(operation),
        || {
            let wave = operation.steps_of(StepKind::Enable).next().unwrap();
            format!("a harmful release passed its first wave: {}", wave.summary)
        },
    )?;
    if let Some(pause) = &operation.interventions.pause {
        let is_blind = matches!(&pause.cause, PauseCause::Failure(failure) if failure.code == Code::TRAFFIC_UNSEEN);
        require(LAW, is_blind, || format!("it paused for {pause:?}"))?;
        resume_blind_operation(world, id, is_harmful);
        return Ok(false);
    }
    if !operation.phase.has_ended() {
        return Ok(false);
    }
    let is_unproven = operation
        .error
        .iter()
        .any(|error| error.code == Code::parse("RELOAD_UNPROVEN"));
    if is_unproven && !is_harmful {
        world.count("Kong stopped before its proof");
        return Ok(true);
    }
    // A later wave goes on without a Kong that is down, once it has the release for its start.
    let is_whole = operation.phase == Phase::Succeeded
        && operation
            .missed_nodes()
            .iter()
            .all(|node| will_start_with_good_release(world, node));
    require(LAW, is_harmful || is_whole, || {
        format!(
            "a healthy release ended as {:?}: {:?}",
            operation.phase, operation.error
        )
    })?;
    world.count(if is_harmful {
        "harmful release stopped"
    } else {
        "healthy change ended whole"
    });
    Ok(true)
}

fn will_start_with_good_release(world: &World, id: &NodeId) -> bool {
    let plugin = plugin(TESTED_PLUGIN);
    let release = world.nodes[id].agent.ledger.proven.listed.get(&plugin);
    release.is_some_and(|release| release.digest == digest(&plugin, GOOD_VERSION))
}

fn resume_blind_operation(world: &mut World, id: &OperationId, is_harmful: bool) {
    world.count("paused, because blind");
    // A person who goes on without the check would let a harmful release through.
    if is_harmful || world.rng.random_bool(MEND_CHANCE) {
        for node in world.nodes.values_mut() {
            node.machine.clients.as_mut().unwrap().is_disk_full = false;
        }
    }
    let command = requests::resume(id, world.next_serial());
    world.propose(world.leader, vec![command], None);
}

/// Like [`check_release`]. The undo of a harmful value is not part of the trial.
fn check_value(world: &mut World, revision: u32, is_harmful: bool) -> Result<bool, Violation> {
    let configs = &world.cluster.groups[&group()].configs;
    let Some(outcome) = configs.revision(revision).unwrap().outcome() else {
        return Ok(false);
    };
    require(LAW, outcome.harm.is_some() == is_harmful, || {
        format!("its watch ended with {outcome:?}")
    })?;
    world.count(if is_harmful {
        "harmful value stopped"
    } else {
        "healthy change ended whole"
    });
    Ok(true)
}

fn check_cut_off_nodes(world: &World, subject: &Subject, faults: &[Fault]) -> CheckResult {
    let has_only_partitions = faults
        .iter()
        .all(|fault| fault.kind == FaultKind::Partition);
    if !has_only_partitions || matches!(subject, Subject::Value { .. }) {
        return Ok(());
    }
    // Each return of the link renews the lease, so the agent waits again.
    let limit_ms = MAX_UNATTENDED_MS * faults.len() as u64;
    for (id, node) in &world.nodes {
        let harmed_ms = node.machine.clients.as_ref().unwrap().harmed_ms;
        require(LAW, harmed_ms <= limit_ms, || {
            format!("{id} served harm for {harmed_ms} ms; {faults:?}")
        })?;
    }
    Ok(())
}

fn has_passed_first_wave(operation: &Operation) -> bool {
    let mut waves = operation.steps_of(StepKind::Enable);
    waves.any(|wave| wave.phase == StepPhase::Done)
}
