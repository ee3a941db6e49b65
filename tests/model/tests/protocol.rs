//! Checks every order of events within the bounds of each configuration, at least 200,000 distinct
//! states in total.
//!
//! `KCTL_MODEL_STATES=5000000` checks more states. `KCTL_MODEL_ONLY="abort, late"` checks only that
//! configuration.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::num::NonZeroUsize;
use std::time::Instant;

use kctl_model::check::{Outcome, run};
use kctl_model::scenario;

/// Minimum number of distinct states in total.
const MIN_STATES: usize = 200_000;
/// How many states the checker counts for each distinct one, because it meets most of them
/// repeatedly.
const VISITS_PER_STATE: usize = 6;

/// Prints the statistics of a run. Fails if it violated an invariant or missed a goal.
fn assert_sound(outcome: &Outcome) {
    println!(
        "{:<26} {:>9} states, {:>3} deep, {:>6.1} s, {:>7.0} a second{}",
        outcome.name,
        outcome.states,
        outcome.depth,
        outcome.seconds,
        outcome.states as f64 / outcome.seconds,
        if outcome.complete { "" } else { ", not all" }
    );
    for (invariant, path) in &outcome.violations {
        println!("{invariant} is violated:\n{path}");
    }
    let invariants: Vec<_> = outcome
        .violations
        .iter()
        .map(|(invariant, _)| invariant)
        .collect();
    assert!(
        invariants.is_empty(),
        "{}: {invariants:?} violated; the actions are listed above",
        outcome.name
    );
    assert!(
        outcome.missed_goals.is_empty(),
        "{}: never reached: {:?}",
        outcome.name,
        outcome.missed_goals
    );
}

#[test]
fn no_order_of_events_violates_an_invariant_and_every_goal_is_reached() {
    let started_at = Instant::now();
    let target_states = std::env::var("KCTL_MODEL_STATES")
        .map_or(MIN_STATES, |n| n.parse().unwrap())
        .max(MIN_STATES);
    let only = std::env::var("KCTL_MODEL_ONLY").ok();

    // The small scenarios always run. The larger ones run until enough states are checked.
    let mut states = 0;
    for setup in scenario::ALL.iter().chain(scenario::LARGE) {
        let is_selected = only.as_deref().is_none_or(|name| name == setup.name);
        let is_large = scenario::LARGE.iter().any(|s| s.name == setup.name);
        if is_selected && (!is_large || states < target_states) {
            let outcome = run(*setup, None);
            assert_sound(&outcome);
            states += outcome.states;
        }
    }
    for setup in scenario::ENDLESS {
        if states < target_states && only.as_deref().is_none_or(|name| name == setup.name) {
            let outcome = run(
                *setup,
                NonZeroUsize::new((target_states - states) * VISITS_PER_STATE),
            );
            assert_sound(&outcome);
            states += outcome.states;
        }
    }

    let seconds = started_at.elapsed().as_secs_f64();
    println!(
        "{states} states in {seconds:.1} s, {:.0} a second",
        states as f64 / seconds
    );
    assert!(states > 0, "no configuration has this name");
    assert!(
        only.is_some() || states >= target_states,
        "{states} states, at least {target_states} were wanted"
    );
}
