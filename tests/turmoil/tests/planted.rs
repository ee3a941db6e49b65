//! Tests that the simulation finds bugs. It switches on one *mutant* at a time, a deliberate bug in
//! debug builds of the product, and expects a violated invariant within a few seeds.
//!
//! `KCTL_TURMOIL_MUTANT=name` plants only one. `KCTL_TURMOIL_SEEDS=N` sets the number of seeds
//! within which each must be caught.

#![cfg(debug_assertions)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use kctl_protocol::mutant::Mutant;
use kctl_turmoil::run::Outcome;

/// Each bug must be caught within so many seeds; most need only a few.
const MAX_SEEDS: u64 = 20;

/// The other mutants need orders of events that are too rare here, such as a missed entity or
/// reports from before an agent's restart. The simulation without a network covers them.
const MUTANTS: [Mutant; 3] = [
    Mutant::AppliedCountsAsVerified,
    Mutant::OldWorkersIgnored,
    Mutant::FenceForgotten,
];

/// Runs one seed with the bug switched on, in a process of its own.
fn run(mutant: &str, seed: u64) -> Outcome {
    let mut command = Command::new(env!("CARGO_BIN_EXE_turmoil-run"));
    let command = command
        .env("KCTL_MUTANT", mutant)
        .arg(seed.to_string())
        .stderr(Stdio::null());
    serde_json::from_slice(&command.output().unwrap().stdout).unwrap()
}

/// The lowest seed that revealed the bug, and the violated invariant.
fn find_failing_seed(mutant: &str, max_seeds: u64) -> Option<(u64, String)> {
    let next_seed = AtomicU64::new(0);
    let first_failure = Mutex::new(None::<(u64, String)>);
    // Each thread takes the next seed, until one of them sees a violation.
    let worker = || {
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= max_seeds {
                return;
            }
            if let Some(violation) = run(mutant, seed).violated {
                next_seed.store(max_seeds, Ordering::Relaxed);
                let mut first_failure = first_failure.lock().unwrap();
                if first_failure
                    .as_ref()
                    .is_none_or(|(first, _)| seed < *first)
                {
                    *first_failure = Some((seed, violation));
                }
            }
        }
    };
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|threads| (0..workers).for_each(|_| drop(threads.spawn(worker))));
    first_failure.into_inner().unwrap()
}

#[test]
fn every_planted_bug_is_caught() {
    let selected_mutant = std::env::var("KCTL_TURMOIL_MUTANT").ok();
    let max_seeds = std::env::var("KCTL_TURMOIL_SEEDS").map_or(MAX_SEEDS, |n| n.parse().unwrap());
    let mut missed = Vec::new();
    println!("{:<28} {:>6}  what was seen", "bug", "seed");
    for name in MUTANTS.map(Mutant::name) {
        if selected_mutant
            .as_ref()
            .is_some_and(|selected| selected != name)
        {
            continue;
        }
        match find_failing_seed(name, max_seeds) {
            Some((seed, violation)) => {
                println!(
                    "{name:<28} {seed:>6}  {}",
                    violation.chars().take(150).collect::<String>()
                );
            }
            None => {
                println!("{name:<28} {:>6}", "-");
                missed.push(name);
            }
        }
    }
    assert!(
        missed.is_empty(),
        "not caught in {max_seeds} seeds: {missed:?}"
    );
}
