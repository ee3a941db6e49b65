//! Plants one bug at a time, and checks that it becomes visible outside of the product within a few runs.
//!
//! `KCTL_TURMOIL_MUTANT=name` plants only one. `KCTL_TURMOIL_SEEDS=N` sets the number of seeds within which each must
//! be caught.

#![cfg(debug_assertions)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use kctl_shared::mutant::Mutant;
use kctl_turmoil::run::Outcome;

/// Each bug must be caught within so many seeds; most need only a few.
const WITHIN: u64 = 20;

/// Other bugs need orders of events that are too rare here, such as a missed entity or reports from before an agent's
/// restart. The simulation covers them.
const MUTANTS: [Mutant; 3] = [
    Mutant::AppliedCountsAsVerified,
    Mutant::OldWorkersIgnored,
    Mutant::FenceForgotten,
];

fn run(mutant: &str, seed: u64) -> Outcome {
    let mut command = Command::new(env!("CARGO_BIN_EXE_turmoil-run"));
    let ended = command
        .env("KCTL_MUTANT", mutant)
        .arg(seed.to_string())
        .stderr(Stdio::null());
    serde_json::from_slice(&ended.output().unwrap().stdout).unwrap()
}

/// The lowest seed that revealed the bug, and the violated invariant.
fn caught(mutant: &str, within: u64) -> Option<(u64, String)> {
    let next = AtomicU64::new(0);
    let found = Mutex::new(None::<(u64, String)>);
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= within {
                return;
            }
            if let Some(law) = run(mutant, seed).violated {
                next.store(within, Ordering::Relaxed);
                let mut found = found.lock().unwrap();
                if found.as_ref().is_none_or(|(first, _)| seed < *first) {
                    *found = Some((seed, law));
                }
            }
        }
    };
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|threads| (0..workers).for_each(|_| drop(threads.spawn(work))));
    found.into_inner().unwrap()
}

#[test]
fn every_planted_bug_is_caught() {
    let only = std::env::var("KCTL_TURMOIL_MUTANT").ok();
    let within = std::env::var("KCTL_TURMOIL_SEEDS").map_or(WITHIN, |n| n.parse().unwrap());
    let mut missed = Vec::new();
    println!("{:<28} {:>6}  what was seen", "bug", "seed");
    for name in MUTANTS
        .map(Mutant::name)
        .into_iter()
        .filter(|name| only.as_ref().is_none_or(|o| o == name))
    {
        match caught(name, within) {
            Some((seed, law)) => {
                println!(
                    "{name:<28} {seed:>6}  {}",
                    law.chars().take(150).collect::<String>()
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
        "not caught in {within} seeds: {missed:?}"
    );
}
