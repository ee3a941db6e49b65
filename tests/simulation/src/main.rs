//! Simulates the whole product: the functions of the real executables, in a world that loses,
//! repeats, reorders and delays messages, kills processes and replaces leaders. One seed gives one
//! run.
//!
//! A run, or *schedule*, has a phase of random events and faults ([`chaos`]), and then one in which
//! the cluster must recover ([`recovery`]). [`invariants`] checks every event of both.
//!
//! A *trial* is a shorter run, with one change under traffic and faults ([`harm`]), or with several
//! ([`overlap`]).
//!
//! `KCTL_SIM_SEED=N` runs only that seed and prints its last events. `KCTL_SIM_SCHEDULES=N` sets
//! the number of seeds, and `KCTL_SIM_FROM=N` the first one.
//!
//! May use: `kctl-protocol`, `kctl-state`, `kctl-rollout`, `kctl-views`, `kctl-admission`,
//! `kctl-inventory`, `kctl-reconcile`, `kctl-kong-config`, `kctl-kong-model`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod agent;
mod applier;
mod chaos;
mod churn;
mod clients;
mod configs;
mod control;
mod faults;
mod harm;
mod invariants;
mod machine;
mod maintenance;
#[cfg(debug_assertions)]
mod mutants;
mod network;
mod node_lifecycle;
mod overlap;
mod pods;
mod recovery;
mod requests;
mod steps;
mod traffic;
mod users;
mod world;

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use kctl_protocol::codes::Code;
use kctl_state::state::operation::{Operation, OperationKind, Phase};
use rand::RngExt as _;

use chaos::random_event;
use configs::schedule::compete_for_configs;
use harm::try_harm_with_faults;
use invariants::Violation;
use pods::Pods;
use traffic::change_under_traffic;
use world::{Tracing, World};

/// The runs allocate and free millions of small objects.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SCHEDULES: u64 = 1_000;
/// Seeds that once violated an invariant. A run from seed 0 always includes them.
const REGRESSION_SEEDS: [u64; 30] = [
    1_944, 2_915, 3_799, 3_811, 4_778, 5_048, 5_939, 6_225, 6_722, 7_042, 7_536, 7_823, 10_070,
    20_117, 50_361, 71_128, 124_576, 128_900, 192_363, 210_383, 212_355, 221_142, 237_865, 239_135,
    241_554, 241_730, 274_461, 301_035, 518_060, 827_757,
];
/// The test stops after so many seeds with a violation. It does not stop at the first, so that a
/// long run reports more.
const MAX_FAILURES: usize = 10;
/// A long run prints its progress after every so many schedules.
const PROGRESS_INTERVAL: usize = 50_000;
/// One seed in so many ends with changes under traffic.
const TRAFFIC_SEED_INTERVAL: u64 = 16;
/// Number of events with faults, before the faults stop.
const CHAOS_EVENTS: std::ops::Range<u64> = 250..700;
/// With at least so many schedules, every kind of fault must have happened.
const SCHEDULES_FOR_COVERAGE: u64 = 500;

/// What a run does with its seed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Play {
    Schedule,
    Trial,
    Overlap,
}

/// The result of one schedule.
struct Run {
    violation: Option<Violation>,
    events: u64,
    /// How often each kind of fault and outcome happened.
    counts: BTreeMap<&'static str, u64>,
    trace: Vec<String>,
}

/// Sums over all schedules.
#[derive(Default)]
struct Totals {
    events: u64,
    fewest_events: Option<u64>,
    counts: BTreeMap<&'static str, u64>,
    /// The violation of each seed that failed.
    failures: BTreeMap<u64, Violation>,
}

impl Totals {
    fn add(&mut self, seed: u64, run: Run) {
        self.events += run.events;
        self.fewest_events = Some(run.events.min(self.fewest_events.unwrap_or(u64::MAX)));
        for (label, count) in run.counts {
            *self.counts.entry(label).or_default() += count;
        }
        if let Some(violation) = run.violation {
            // Print it at once, because a long run may be cut short.
            println!(
                "seed {seed} violates {}: {}",
                violation.name, violation.detail
            );
            self.failures.insert(seed, violation);
        }
    }
}

/// Runs the schedule of one seed. A panic counts as a violation.
fn run(play: Play, seed: u64, tracing: Tracing) -> Run {
    let pods = match play {
        Play::Schedule => Pods::of(seed),
        Play::Trial | Play::Overlap => Pods::default(),
    };
    let mut world = match World::new(seed, pods, tracing) {
        Ok(world) => world,
        Err(violation) => {
            return Run {
                violation: Some(violation),
                events: 0,
                counts: BTreeMap::new(),
                trace: Vec::new(),
            };
        }
    };
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| match play {
        Play::Schedule => play_schedule(&mut world, seed),
        Play::Trial => try_harm_with_faults(&mut world),
        Play::Overlap => overlap::try_overlapping_changes(&mut world),
    }));
    let violation = outcome
        .unwrap_or_else(|payload| Err(Violation::new("goes on", panic_message(&*payload))))
        .err();

    for operation in world.cluster.operations.values() {
        for label in outcome_labels(operation) {
            *world.counts.entry(label).or_default() += 1;
        }
    }
    let trace = world.trace.take().into_iter().flatten().collect();
    Run {
        violation,
        events: world.events,
        counts: world.counts,
        trace,
    }
}

/// The message of a panic. The seed is enough to reproduce the rest.
fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or(payload.downcast_ref::<&str>().copied())
        .unwrap_or("it panicked")
        .to_owned()
}

/// The labels under which the statistics count an operation.
fn outcome_labels(operation: &Operation) -> Vec<&'static str> {
    let mut labels = Vec::new();
    match operation.phase {
        Phase::Succeeded => {
            labels.push("operations that succeeded");
            if operation.missed_nodes().iter().any(pods::is_pod) {
                labels.push("succeeded without a silent pod");
            }
            if operation.undo_to.is_some() {
                labels.push("operations undone");
            }
        }
        Phase::Compensated => labels.push("removals compensated"),
        _ => labels.push("operations that failed"),
    }
    labels.extend(batch_label(operation));
    labels
}

/// The result of an operation that was part of a batch.
fn batch_label(operation: &Operation) -> Option<&'static str> {
    let went_back_with_batch = operation
        .error
        .as_ref()
        .is_some_and(|error| error.code == Code::BATCH_WENT_BACK);
    match (operation.phase, operation.kind) {
        _ if operation.batch.is_none() => None,
        (Phase::Succeeded, OperationKind::Remove) => Some("removed together"),
        (Phase::Succeeded, _) => Some("in place together"),
        _ => went_back_with_batch.then_some("went back with another"),
    }
}

fn play_schedule(world: &mut World, seed: u64) -> Result<(), Violation> {
    for _ in 0..world.rng.random_range(CHAOS_EVENTS) {
        random_event(world)?;
    }
    world.recover()?;
    world.check_still_works()?;
    if world.configures {
        compete_for_configs(world)?;
    }
    if seed % TRAFFIC_SEED_INTERVAL == 1 {
        change_under_traffic(world)
    } else {
        Ok(())
    }
}

/// Runs `work` once on each processor, at the same time.
fn on_all_processors(work: impl Fn() + Sync) {
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|threads| (0..workers).for_each(|_| drop(threads.spawn(&work))));
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|n| n.parse().unwrap())
}

fn replay_command(seed: u64) -> String {
    format!("KCTL_SIM_SEED={seed} ./tests/run -E 'binary(simulation)' --no-capture")
}

/// Runs a failed seed again, and returns a report with its last events.
fn replay(play: Play, seed: u64, violation: &Violation) -> String {
    let trace = run(play, seed, Tracing::On).trace.join("\n");
    format!(
        "{trace}\n\nseed {seed} violates {}: {}\nagain: {}",
        violation.name,
        violation.detail,
        replay_command(seed)
    )
}

/// The seeds that the environment asks for.
fn selected_seeds() -> Vec<u64> {
    if let Some(seed) = env_number("KCTL_SIM_SEED") {
        return vec![seed];
    }
    let from = env_number("KCTL_SIM_FROM").unwrap_or_default();
    let count = env_number("KCTL_SIM_SCHEDULES").unwrap_or(SCHEDULES);
    let mut seeds = Vec::new();
    if from == 0 && count > 1 {
        seeds.extend(REGRESSION_SEEDS);
    }
    seeds.extend(from..from + count);
    seeds
}

/// Runs the seeds in parallel, until all are done or [`MAX_FAILURES`] have failed.
fn run_all(play: Play, seeds: &[u64], started_at: Instant) -> Totals {
    let next = AtomicUsize::new(0);
    let totals = Mutex::new(Totals::default());
    on_all_processors(|| {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(&seed) = seeds.get(index) else {
                return;
            };
            if index > 0 && index.is_multiple_of(PROGRESS_INTERVAL) {
                println!(
                    "{index} schedules, {:.0} s",
                    started_at.elapsed().as_secs_f64()
                );
            }

            let run = run(play, seed, Tracing::Off);
            let mut totals = totals.lock().unwrap();
            totals.add(seed, run);
            if totals.failures.len() >= MAX_FAILURES {
                // Leave no seed for any thread.
                next.store(seeds.len(), Ordering::Relaxed);
            }
        }
    });
    totals.into_inner().unwrap()
}

#[test]
fn invariants_hold_under_faults_and_every_operation_ends() {
    let required = [
        &chaos::REQUIRED_FAULTS[..],
        &pods::REQUIRED_FAULTS,
        &configs::REQUIRED_FAULTS,
        &["changes under traffic"],
    ];
    check_seeds(Play::Schedule, &required.concat());
}

#[test]
fn no_fault_lets_a_harmful_change_succeed_or_a_healthy_one_fail() {
    check_seeds(Play::Trial, &harm::REQUIRED_FAULTS);
}

#[test]
fn overlapping_changes_are_judged_apart_and_end_whole_or_not_at_all() {
    check_seeds(Play::Overlap, &overlap::REQUIRED_FAULTS);
}

/// Runs the selected seeds. If they are many, each of the `required` counters must be raised.
fn check_seeds(play: Play, required: &[&str]) {
    let seeds = selected_seeds();
    let schedules = seeds.len() as u64;
    let started_at = Instant::now();
    let Totals {
        events,
        fewest_events,
        counts,
        failures,
    } = run_all(play, &seeds, started_at);

    let least = fewest_events.unwrap_or_default();
    let seconds = started_at.elapsed().as_secs_f64();
    println!(
        "{schedules} schedules in {seconds:.1} s ({:.0} a second), {} events each on average, \
         {least} at least",
        schedules as f64 / seconds,
        events / schedules
    );
    for (label, count) in &counts {
        println!("{count:>9} {label}");
    }

    if let Some((seed, violation)) = failures.first_key_value() {
        let all: Vec<_> = failures
            .iter()
            .map(|(seed, violation)| format!("{seed} {}", violation.name))
            .collect();
        panic!(
            "{}\nall that failed: {}",
            replay(play, *seed, violation),
            all.join(", ")
        );
    }

    if schedules >= SCHEDULES_FOR_COVERAGE {
        let missing: Vec<_> = required
            .iter()
            .filter(|label| !counts.contains_key(*label))
            .collect();
        assert!(missing.is_empty(), "never happened: {missing:?}");
    }
}
