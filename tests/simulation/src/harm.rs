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
use kctl_state::state::operation::{Operation, PauseCause, Phase, StepKind, StepPhase};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::clients::{Clients, GOOD_VERSION, HARMFUL_VERSION, Harm, TESTED_PLUGIN};
use super::configs::checked::set_checked_value;
use super::control::group;
use super::faults::{FAULT_KINDS, Fault, FaultKind, advance_fault, draw_fault};
use super::invariants::{CheckResult, Violation, require};
use super::requests::{self, digest, plugin};
use super::traffic::{Change, unchecked_policy, watched_policy};
use super::traffic::{begin, serve};
use super::world::World;

const LAW: &str = "I33";
pub const FORMER_VERSION: u32 = 100;
const MAX_UNATTENDED_MS: u64 = 30_000;
/// Longer than any faults of a trial together.
pub const NODE_DEADLINE_MS: u64 = 300_000;
const MAX_ROUNDS: usize = 800;

const HARMFUL_CHANCE: f64 = 0.6;
const VALUE_CHANCE: f64 = 0.3;
const SINGLE_WAVE_CHANCE: f64 = 0.2;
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
        .map(|_| draw_fault(world, &FAULT_KINDS))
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

pub fn install_former_release(world: &mut World) -> CheckResult {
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

/// Like [`check_release`]. [`crate::overlap`] checks the undo of a harmful value.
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
