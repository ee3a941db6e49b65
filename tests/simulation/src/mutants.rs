//! Plants one bug at a time, and checks that the simulation catches each.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use kctl_protocol::mutant::Mutant;

use super::invariants::Violation;
use super::world::Tracing;
use super::{Play, env_number, on_all_processors, replay_command, run};

/// Each bug must be caught within so many schedules; most need only a few.
const MAX_SCHEDULES: u64 = 8_000;

/// Seeds that revealed a rare bug. They run first.
const KNOWN_SEEDS: [(Mutant, u64); 8] = [
    (Mutant::AppliedCountsAsVerified, 134),
    (Mutant::ConfigTaskUnconfirmed, 67),
    (Mutant::DriftOverwritten, 235),
    (Mutant::HeldCountsAsApplied, 411),
    (Mutant::LeaverKeepsRemoved, 1_070),
    (Mutant::LeaverWaitedFor, 258),
    (Mutant::OldStateAccepted, 4_349),
    (Mutant::ReturnerKeepsRemoved, 234),
];

/// Plants the bug, and returns the first seed that then violates an invariant.
fn find_violation(mutant: Mutant, from: u64) -> Option<(u64, Violation)> {
    let known_seeds = KNOWN_SEEDS
        .iter()
        .filter(|(known, _)| *known == mutant)
        .map(|(_, seed)| *seed);
    let mut seeds = known_seeds.chain(from..from + MAX_SCHEDULES);
    let play = match mutant {
        Mutant::RestartForgetsChange | Mutant::BlindWavePasses => Play::Trial,
        Mutant::BaselineEndsLate
        | Mutant::NewerRevisionCancelsUndo
        | Mutant::RivalsIgnored
        | Mutant::WayBackGivesUp
        | Mutant::EarlierStepsStay
        | Mutant::WallClockLeads => Play::Overlap,
        _ => Play::Schedule,
    };
    mutant.plant(|| seeds.find_map(|seed| Some((seed, run(play, seed, Tracing::Off).violation?))))
}

#[test]
fn every_planted_bug_is_caught() {
    let only = std::env::var("KCTL_SIM_MUTANT").ok();
    // This simulation has no disks; `power_cut` plants that bug.
    let mut mutants: Vec<_> = Mutant::ALL
        .iter()
        .filter(|mutant| **mutant != Mutant::NoFdatasync)
        .collect();
    mutants.retain(|mutant| only.as_ref().is_none_or(|name| name == mutant.name()));
    assert!(!mutants.is_empty(), "{only:?} is none of {:?}", Mutant::ALL);

    let from = env_number("KCTL_SIM_FROM").unwrap_or_default();
    let next = AtomicUsize::new(0);
    let caught = Mutex::new(BTreeMap::new());
    // A bug is planted in one thread only, so each processor tests another one.
    on_all_processors(|| {
        while let Some(&mutant) = mutants.get(next.fetch_add(1, Ordering::Relaxed)) {
            let found = find_violation(*mutant, from);
            caught.lock().unwrap().insert(mutant, found);
        }
    });

    // Print which invariant caught each bug.
    let mut caught = caught.into_inner().unwrap();
    let mut missed = Vec::new();
    println!(
        "{:<28} {:>6}  {:<10} what was seen",
        "bug", "seed", "invariant"
    );
    for mutant in mutants {
        let name = mutant.name();
        match caught.remove(mutant).flatten() {
            Some((seed, violation)) => {
                let detail: String = violation.detail.chars().take(150).collect();
                println!("{name:<28} {seed:>6}  {:<10} {detail}", violation.name);
            }
            None => {
                println!("{name:<28} {:>6}", "-");
                missed.push(name);
            }
        }
    }
    assert!(
        missed.is_empty(),
        "not caught in {MAX_SCHEDULES} schedules: {missed:?}; {}",
        replay_command(0)
    );
}
