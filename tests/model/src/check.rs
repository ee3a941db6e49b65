//! One run of the model checker, and its result.

use std::fmt::Write as _;
use std::num::NonZeroUsize;
use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model as _};

use crate::events::STUCK;
use crate::invariants::Invariant;
use crate::setup::Setup;

/// Threads of a run.
const THREADS: usize = 2;

/// What the checker found in one scenario.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The name of the scenario.
    pub name: &'static str,
    /// Distinct states.
    pub states: usize,
    /// The number of events on the longest path.
    pub depth: usize,
    pub seconds: f64,
    /// Whether all states within the bounds were checked.
    pub complete: bool,
    /// The violated invariants, each with the actions that lead to the violation, one a line.
    pub violations: Vec<(&'static str, String)>,
    /// The goals that no state reached.
    pub missed_goals: Vec<&'static str>,
}

/// Checks all states breadth first, or up to `max_states` states depth first. Stops at the first
/// violated invariant.
pub fn run(setup: Setup, max_states: Option<NonZeroUsize>) -> Outcome {
    let started_at = Instant::now();
    let builder = setup
        .checker()
        .threads(THREADS)
        .finish_when(HasDiscoveries::AnyFailures);
    match max_states {
        None => summarize(setup, started_at, &builder.spawn_bfs().join()),
        Some(max_states) => {
            let checker = builder
                .target_state_count(max_states.get())
                .spawn_dfs()
                .join();
            Outcome {
                complete: checker.state_count() < max_states.get(),
                ..summarize(setup, started_at, &checker)
            }
        }
    }
}

fn summarize(setup: Setup, started_at: Instant, checker: &impl Checker<Setup>) -> Outcome {
    let mut violations = Vec::new();
    for invariant in Invariant::ALL
        .map(Invariant::name)
        .into_iter()
        .chain([STUCK])
    {
        if let Some(path) = checker.discovery(invariant) {
            let mut text = String::new();
            for (index, action) in path.into_actions().iter().enumerate() {
                let _written = writeln!(text, "{:>4} {action:?}", index + 1);
            }
            violations.push((invariant, text));
        }
    }
    let goals = setup.goals.iter().map(|goal| goal.name());
    let missed_goals = goals
        .filter(|goal| checker.discovery(goal).is_none())
        .collect();
    Outcome {
        name: setup.name,
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        seconds: started_at.elapsed().as_secs_f64(),
        complete: true,
        violations,
        missed_goals,
    }
}
