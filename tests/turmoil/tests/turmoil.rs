//! Runs the executables' own entry points in a simulated network: members and agents are
//! disconnected, delayed, killed and restarted, while users install, upgrade, configure and remove
//! plugins. One seed gives one run.
//!
//! `KCTL_TURMOIL_SEED=N` runs only that seed and prints its events; set `KCTL_LOG` to see the
//! product's log. `KCTL_TURMOIL_SEEDS=N` sets the number of seeds, and `KCTL_TURMOIL_FROM=N` the
//! first one.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kctl_turmoil::chaos::FAULT_KINDS;
use kctl_turmoil::run::Outcome;

const DEFAULT_SEEDS: u64 = 20;
/// A long run prints its progress after every so many seeds.
const PROGRESS_INTERVAL: u64 = 500;
/// In so many runs, every fault and every result must happen at least once.
const SEEDS_FOR_COVERAGE: u64 = 100;
/// How many of its last events a failed run shows.
const TRACE_TAIL: usize = 60;
/// Results that must happen, in addition to the faults.
const EXPECTED_RESULTS: [&str; 6] = [
    "installs succeeded",
    "upgrades succeeded",
    "removals succeeded",
    "installs and upgrades rolled back",
    "removals aborted by a person",
    "rolled back on a node",
];

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|n| n.parse().unwrap())
}

/// Whether a run prints its events.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Events {
    Print,
    Hide,
}

/// Runs a seed in a process of its own.
fn run(seed: u64, events: Events) -> Outcome {
    let mut command = Command::new(env!("CARGO_BIN_EXE_turmoil-run"));
    if events == Events::Print && std::env::var_os("KCTL_LOG").is_none() {
        command.env("KCTL_LOG", "turmoil_trace=info");
    }
    let output = command
        .arg(seed.to_string())
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|e| panic!("seed {seed}: {}: {e}", output.status))
}

fn replay_command(seed: u64) -> String {
    format!("KCTL_TURMOIL_SEED={seed} ./tests/run -E 'test(converges_after_faults)' --no-capture")
}

/// The results of many runs.
#[derive(Default)]
struct Summary {
    /// How often each fault and result happened.
    counts: BTreeMap<String, u64>,
    /// By seed.
    failures: BTreeMap<u64, Outcome>,
}

impl Summary {
    fn add(&mut self, seed: u64, outcome: Outcome) {
        for (event, count) in &outcome.counts {
            *self.counts.entry(event.clone()).or_default() += count;
        }
        *self.counts.entry("seconds of the runs".into()).or_default() += outcome.lasted_ms / 1_000;
        if let Some(violation) = &outcome.violated {
            // Print it at once, because a long run may be cut short.
            println!("seed {seed} violates {violation}");
            self.failures.insert(seed, outcome);
        }
    }
}

/// Runs the seeds on all cores.
fn run_seeds(seeds: Range<u64>, events: Events) -> Summary {
    let started_at = Instant::now();
    let next_seed = AtomicU64::new(seeds.start);
    let summary = Mutex::new(Summary::default());
    let worker = || {
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            let done = seed - seeds.start;
            if done > 0 && done.is_multiple_of(PROGRESS_INTERVAL) {
                println!("{done} seeds, {:.0} s", started_at.elapsed().as_secs_f64());
            }
            let outcome = run(seed, events);
            summary.lock().unwrap().add(seed, outcome);
        }
    };
    std::thread::scope(|threads| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            threads.spawn(worker);
        }
    });
    summary.into_inner().unwrap()
}

#[test]
fn the_cluster_keeps_its_invariants_and_converges_after_faults() {
    let single_seed = env_number("KCTL_TURMOIL_SEED");
    let from = single_seed
        .or(env_number("KCTL_TURMOIL_FROM"))
        .unwrap_or_default();
    let count = if single_seed.is_some() {
        1
    } else {
        env_number("KCTL_TURMOIL_SEEDS").unwrap_or(DEFAULT_SEEDS)
    };
    let events = if single_seed.is_some() {
        Events::Print
    } else {
        Events::Hide
    };

    let started_at = Instant::now();
    let Summary { counts, failures } = run_seeds(from..from + count, events);
    println!(
        "{count} seeds in {:.1} s",
        started_at.elapsed().as_secs_f64()
    );
    for (event, times) in &counts {
        println!("{times:>9} {event}");
    }

    if let Some((seed, outcome)) = failures.first_key_value() {
        let failed_seeds: Vec<&u64> = failures.keys().collect();
        let tail_start = outcome.trace.len().saturating_sub(TRACE_TAIL);
        panic!(
            "{}\n\nseed {seed} violates {}\nagain: {}\nall that failed: {failed_seeds:?}",
            outcome.trace[tail_start..].join("\n"),
            outcome.violated.as_deref().unwrap_or_default(),
            replay_command(*seed)
        );
    }
    if single_seed.is_none() && count >= SEEDS_FOR_COVERAGE {
        let missing: Vec<_> = FAULT_KINDS
            .iter()
            .chain(&EXPECTED_RESULTS)
            .filter(|event| !counts.contains_key(**event))
            .collect();
        assert!(missing.is_empty(), "never happened: {missing:?}");
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [1_000_001, 1_000_002] {
        let first = run(seed, Events::Hide);
        let second = run(seed, Events::Hide);
        let first_difference = first
            .trace
            .iter()
            .zip(&second.trace)
            .position(|(a, b)| a != b);
        assert_eq!(
            first_difference.map(|n| (&first.trace[n], &second.trace[n])),
            None,
            "seed {seed}, line {first_difference:?}"
        );
        assert_eq!(first.trace.len(), second.trace.len());
        assert!(first.trace.len() > 20, "the run must have events");
    }
}
