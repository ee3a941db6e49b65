//! Plants one bug at a time, and checks that the simulation catches each.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use kctl_shared::mutant::Mutant;

use super::{number, on_all_processors, replay_command, run};

/// Each bug must be caught within so many schedules; most need only a few.
const WITHIN: u64 = 8_000;

/// Seeds that revealed a rare bug. They run first.
const SHOWN: [(Mutant, u64); 8] = [
    (Mutant::AppliedCountsAsVerified, 134),
    (Mutant::ConfigTaskUnconfirmed, 2_331),
    (Mutant::DriftOverwritten, 235),
    (Mutant::HeldCountsAsApplied, 411),
    (Mutant::LeaverKeepsRemoved, 1_070),
    (Mutant::LeaverWaitedFor, 258),
    (Mutant::OldStateAccepted, 4_349),
    (Mutant::ReturnerKeepsRemoved, 234),
];

#[test]
fn every_planted_bug_is_caught() {
    let only = std::env::var("KCTL_SIM_MUTANT").ok();
    // This simulation has no disks; `power_cut` plants that bug.
    let mut planted: Vec<_> = Mutant::ALL
        .iter()
        .filter(|mutant| **mutant != Mutant::NoFdatasync)
        .collect();
    planted.retain(|mutant| only.as_ref().is_none_or(|name| name == mutant.name()));
    assert!(!planted.is_empty(), "{only:?} is none of {:?}", Mutant::ALL);

    let from = number("KCTL_SIM_FROM").unwrap_or_default();
    let next = AtomicUsize::new(0);
    let caught = Mutex::new(BTreeMap::new());
    // A bug is planted in one thread only, so each processor tests another one.
    on_all_processors(|| {
        while let Some(&mutant) = planted.get(next.fetch_add(1, Ordering::Relaxed)) {
            let found = mutant.plant(|| {
                let first = SHOWN
                    .iter()
                    .filter(|(shown, _)| shown == mutant)
                    .map(|(_, seed)| *seed);
                first
                    .chain(from..from + WITHIN)
                    .find_map(|seed| run(seed, false).violated.map(|law| (seed, law)))
            });
            caught.lock().unwrap().insert(mutant, found);
        }
    });
    let mut caught = caught.into_inner().unwrap();
    let mut missed = Vec::new();
    println!(
        "{:<28} {:>6}  {:<10} what was seen",
        "bug", "seed", "invariant"
    );
    for mutant in planted {
        let name = mutant.name();
        match caught.remove(mutant).flatten() {
            Some((seed, law)) => {
                let detail: String = law.detail.chars().take(150).collect();
                println!("{name:<28} {seed:>6}  {:<10} {detail}", law.name);
            }
            None => {
                println!("{name:<28} {:>6}", "-");
                missed.push(name);
            }
        }
    }
    assert!(
        missed.is_empty(),
        "not caught in {WITHIN} schedules: {missed:?}; {}",
        replay_command(0)
    );
}
