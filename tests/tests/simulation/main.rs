//! Simulates the whole product: the functions of the real executables, in a world that loses, repeats, reorders and
//! delays messages, kills processes and replaces leaders. One seed gives one run.
//!
//! `KCTL_SIM_SEED=N` runs only that seed and prints its last events. `KCTL_SIM_SCHEDULES=N` sets the number of seeds,
//! and `KCTL_SIM_FROM=N` the first one.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod agent;
mod applier;
mod calm;
mod chaos;
mod churn;
mod configs;
mod control;
mod laws;
mod machine;
mod maintenance;
#[cfg(debug_assertions)]
mod mutants;
mod network;
mod pods;
mod requests;
mod standing;
mod traffic;
mod world;

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use kctl_control_plane::state::operation::{Operation, OperationKind, Phase};
use kctl_shared::codes::Code;
use laws::Law;
use rand::RngExt as _;
use world::World;

/// The runs allocate and free millions of small objects.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SCHEDULES: u64 = 2_000;
/// Seeds that once violated an invariant. A run from seed 0 always includes them.
const ONCE_FAILED: [u64; 20] = [
    3_799, 7_536, 10_070, 20_117, 50_361, 71_128, 124_576, 128_900, 192_363, 210_383, 212_355,
    221_142, 237_865, 239_135, 241_554, 241_730, 274_461, 301_035, 518_060, 827_757,
];
/// The test stops after so many seeds with a violation. It does not stop at the first, so that a long run reports more.
const ENOUGH: usize = 10;
/// A long run prints its progress after every so many schedules.
const REPORT: usize = 50_000;
/// One seed in so many ends with changes under traffic.
const WITH_TRAFFIC: u64 = 16;
/// Number of events with faults, before the faults stop.
const CHAOS: std::ops::Range<u64> = 250..700;

struct Run {
    violated: Option<Law>,
    events: u64,
    counts: BTreeMap<&'static str, u64>,
    trace: Vec<String>,
}

fn run(seed: u64, traced: bool) -> Run {
    let mut world = match World::new(seed, traced) {
        Ok(world) => world,
        Err(law) => {
            return Run {
                violated: Some(law),
                events: 0,
                counts: BTreeMap::new(),
                trace: Vec::new(),
            };
        }
    };
    let lived = panic::catch_unwind(AssertUnwindSafe(|| live(&mut world, seed)));
    let violated = lived
        .unwrap_or_else(|told| Err(Law::new("goes on", said(&*told))))
        .err();
    for operation in world.truth.operations.values() {
        let what = match operation.phase {
            Phase::Succeeded => "operations that succeeded",
            Phase::Compensated => "removals compensated",
            _ => "operations that failed",
        };
        *world.counts.entry(what).or_default() += 1;
        if let Some(how) = how_together(operation) {
            *world.counts.entry(how).or_default() += 1;
        }
        if operation.phase == Phase::Succeeded && operation.unserved().iter().any(pods::is_pod) {
            *world
                .counts
                .entry("succeeded without a silent pod")
                .or_default() += 1;
        }
        if operation.undo_to.is_some() && what == "operations that succeeded" {
            *world.counts.entry("operations undone").or_default() += 1;
        }
    }
    let trace = world.trace.take().into_iter().flatten().collect();
    Run {
        violated,
        events: world.events,
        counts: world.counts,
        trace,
    }
}

/// The message of a panic. The seed is enough to reproduce the rest.
fn said(told: &(dyn Any + Send)) -> String {
    let text = told.downcast_ref::<String>().map(String::as_str);
    text.or(told.downcast_ref::<&str>().copied())
        .unwrap_or("it panicked")
        .to_owned()
}

/// The result of an operation that was part of a batch.
fn how_together(operation: &Operation) -> Option<&'static str> {
    let followed = operation
        .error
        .as_ref()
        .is_some_and(|e| e.code == Code::BATCH_WENT_BACK);
    match (operation.phase, operation.kind) {
        _ if operation.batch.is_none() => None,
        (Phase::Succeeded, OperationKind::Remove) => Some("removed together"),
        (Phase::Succeeded, _) => Some("in place together"),
        _ => followed.then_some("went back with another"),
    }
}

fn live(world: &mut World, seed: u64) -> Result<(), Law> {
    for _ in 0..world.rng.random_range(CHAOS) {
        world.event()?;
    }
    world.heal()?;
    world.serve_again()?;
    if seed % WITH_TRAFFIC == 1 {
        world.change_under_traffic()
    } else {
        Ok(())
    }
}

/// Runs `work` once on each processor, at the same time.
fn on_all_processors(work: impl Fn() + Sync) {
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|threads| (0..workers).for_each(|_| drop(threads.spawn(&work))));
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|n| n.parse().unwrap())
}

fn replay_command(seed: u64) -> String {
    format!("KCTL_SIM_SEED={seed} ./tests/run -E 'binary(simulation)' --no-capture")
}

fn replay(seed: u64, law: &Law) -> String {
    let trace = run(seed, true).trace.join("\n");
    format!(
        "{trace}\n\nseed {seed} violates {}: {}\nagain: {}",
        law.name,
        law.detail,
        replay_command(seed)
    )
}

#[test]
fn invariants_hold_under_faults_and_every_operation_ends() {
    let one = number("KCTL_SIM_SEED");
    let from = one.or(number("KCTL_SIM_FROM")).unwrap_or_default();
    let count = if one.is_some() {
        1
    } else {
        number("KCTL_SIM_SCHEDULES").unwrap_or(SCHEDULES)
    };
    let sample = from == 0 && count > 1;
    let seeds: Vec<u64> = ONCE_FAILED
        .into_iter()
        .filter(|_| sample)
        .chain(from..from + count)
        .collect();
    let begun = Instant::now();
    let schedules = seeds.len() as u64;
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(BTreeMap::new());
    let totals = Mutex::new((0, u64::MAX, BTreeMap::<&str, u64>::new()));
    on_all_processors(|| {
        loop {
            let played = next.fetch_add(1, Ordering::Relaxed);
            let Some(&seed) = seeds.get(played) else {
                return;
            };
            if played > 0 && played.is_multiple_of(REPORT) {
                println!("{played} schedules, {:.0} s", begun.elapsed().as_secs_f64());
            }
            let run = run(seed, false);
            if let Some(law) = run.violated {
                // Print it at once, because a long run may be cut short.
                println!("seed {seed} violates {}: {}", law.name, law.detail);
                let mut failed = failed.lock().unwrap();
                failed.insert(seed, law);
                if failed.len() >= ENOUGH {
                    next.store(seeds.len(), Ordering::Relaxed);
                }
            }
            let mut totals = totals.lock().unwrap();
            totals.0 += run.events;
            totals.1 = totals.1.min(run.events);
            run.counts
                .iter()
                .for_each(|(what, n)| *totals.2.entry(what).or_default() += n);
        }
    });
    let (events, least, counts) = totals.into_inner().unwrap();
    let failed = failed.into_inner().unwrap();
    if let Some((seed, law)) = failed.first_key_value() {
        let all: Vec<_> = failed
            .iter()
            .map(|(seed, law)| format!("{seed} {}", law.name))
            .collect();
        panic!(
            "{}\nall that failed: {}",
            replay(*seed, law),
            all.join(", ")
        );
    }
    let seconds = begun.elapsed().as_secs_f64();
    println!(
        "{schedules} schedules in {seconds:.1} s ({:.0} a second), {} events each on average, {least} at least",
        schedules as f64 / seconds,
        events / schedules
    );
    counts
        .iter()
        .for_each(|(what, n)| println!("{n:>9} {what}"));
    if one.is_none() && schedules >= 500 {
        let wanted = chaos::WANTED
            .iter()
            .chain(&pods::WANTED)
            .chain(&["changes under traffic"]);
        let missing: Vec<_> = wanted.filter(|w| !counts.contains_key(*w)).collect();
        assert!(missing.is_empty(), "never happened: {missing:?}");
    }
}
