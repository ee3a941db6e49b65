//! Stops the agent at every named point of every durable step: by a kill, a disk error or a power cut.
//!
//! One plugin is installed, upgraded, disabled and deleted. A round without faults records the points of each change
//! and its final state. Then a fault hits every point of each change: the test checks the node, and an agent without a
//! fault must reach the same final state. `KCTL_TEST_POINT=upgrade:conf.write.renamed` tests only that point.

mod machine;

use std::collections::BTreeSet;

use kctl_node_agent::durable::{SELDOM, STEPS};

use crate::fixtures::agent;
use machine::{Change, Machine};

/// The process in which the other tests run the agent. It does nothing when it is run as a test.
#[test]
fn child() {
    agent::run_if_asked();
}

macro_rules! parts {
    ($($(#[$attribute:meta])? $name:ident: $fault:literal, $part:literal of $parts:literal;)*) => { $(
        #[test]
        $(#[$attribute])?
        fn $name() {
            everywhere($fault, $part, $parts);
        }
    )* };
}

// Power cuts are split into four tests, because Kong has to start again after each.
parts! {
    killed_at_every_point: "kill", 0 of 1;
    disk_error_at_every_point: "error", 0 of 1;
    power_cut_at_every_point_1: "power", 0 of 4;
    #[ignore = "tests/soak runs it"]
    power_cut_at_every_point_2: "power", 1 of 4;
    #[ignore = "tests/soak runs it"]
    power_cut_at_every_point_3: "power", 2 of 4;
    #[ignore = "tests/soak runs it"]
    power_cut_at_every_point_4: "power", 3 of 4;
}

/// Injects `fault` at one of `parts` equal shares of all points.
fn everywhere(fault: &str, part: usize, parts: usize) {
    let mut machine = Machine::new();
    let only = std::env::var("KCTL_TEST_POINT").ok();
    let mut rounds: Vec<(Change, Vec<String>, machine::Look)> = Change::ALL
        .map(|change| {
            let mut points = machine.undisturbed(change);
            if let Some(only) = &only {
                points.retain(|point| *only == format!("{change:?}:{point}").to_lowercase());
            }
            (change, points, machine.look())
        })
        .into();
    if only.is_none() {
        all_are_known(rounds.iter().flat_map(|(_, points, _)| points));
    }
    for (_, points, _) in &mut rounds {
        *points = points.drain(..).skip(part).step_by(parts).collect();
    }
    let most = rounds
        .iter()
        .map(|(_, points, _)| points.len())
        .max()
        .unwrap_or(0);
    for turn in 0..most {
        for (change, points, end) in &rounds {
            match points.get(turn) {
                Some(point) => machine.disturbed(*change, point, fault, end),
                None => drop(machine.undisturbed(*change)),
            }
        }
    }
}

/// Checks that every durable step has a name in `STEPS`, and that every name there is used.
fn all_are_known<'a>(met: impl Iterator<Item = &'a String>) {
    let met: BTreeSet<&str> = met.map(String::as_str).collect();
    let known: BTreeSet<String> = STEPS
        .iter()
        .flat_map(|(step, points)| points.iter().map(move |point| format!("{step}.{point}")))
        .collect();
    let unknown: Vec<_> = met
        .iter()
        .filter(|p| !known.contains(**p) && !SELDOM.iter().any(|step| p.starts_with(step)))
        .collect();
    let unmet: Vec<_> = known.iter().filter(|p| !met.contains(p.as_str())).collect();
    assert!(
        unknown.is_empty(),
        "not in STEPS: {unknown:?}; never met: {unmet:?}"
    );
    assert!(
        unmet.is_empty(),
        "not in STEPS: {unknown:?}; never met: {unmet:?}"
    );
}
