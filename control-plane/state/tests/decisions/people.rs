//! Lets the tests intervene in the [`World`]'s running operation, as people do. Contains no tests.

use std::collections::BTreeMap;

use kctl_rollout::runbook;
use kctl_state::state::Command;
use kctl_state::state::operation::{
    Intervention, OnFailure, OperationKind, Phase, Policy, RequestKey, StepKind,
};
use rand::RngExt as _;

use crate::world::{World, node};

/// How often each kind of random action was accepted, by its name.
pub type ActionCounts = BTreeMap<&'static str, usize>;

/// Proposes the intervention, and checks that repeating it is harmless. The error is the code
/// of the rejection.
pub fn intervene(world: &mut World, what: Intervention) -> Result<(), String> {
    // Each request needs an id of its own, or it would count as a retry.
    let accepted = world.operation().interventions.notes.len();
    let id = format!(
        "request-{accepted}-{}",
        world.now.0 * 1000 + world.rng.random_range(0..1000)
    );
    let request = RequestKey {
        id,
        body: format!("{what:?}"),
    };
    let operation = world.current.clone();
    let command = Command::Intervene {
        operation,
        request,
        reason: "because".into(),
        what,
    };

    let outcome = world.try_propose(command.clone());
    if outcome.is_ok() {
        // A retry of the request is recognised and changes nothing but the clock.
        let before = world.state.clone();
        world.try_propose(command).unwrap();
        assert_eq!(world.state, before, "seed {}", world.seed);
    }
    outcome
}

pub fn pause(world: &mut World) -> Result<(), String> {
    intervene(world, Intervention::Pause)
}

pub fn resume(world: &mut World) -> Result<(), String> {
    intervene(world, Intervention::Resume)
}

/// Approves the current wave of nodes, so that the operation may go on to the next.
pub fn promote(world: &mut World) -> Result<(), String> {
    let step = world.operation().cursor;
    intervene(world, Intervention::Promote { step })
}

/// `kctl operation retry --failed-only`.
pub fn retry_failed(world: &mut World) -> Result<(), String> {
    retry(world, true)
}

pub fn retry_all(world: &mut World) -> Result<(), String> {
    retry(world, false)
}

fn retry(world: &mut World, failed_only: bool) -> Result<(), String> {
    let from = world.operation().cursor;
    let steps = runbook::retry(world.operation(), failed_only);
    intervene(world, Intervention::Retry { from, steps })
}

/// Lets the operation continue without node number `n`.
pub fn excuse(world: &mut World, n: usize) -> Result<(), String> {
    intervene(world, Intervention::Excuse { node: node(n) })
}

pub fn abort(world: &mut World) -> Result<(), String> {
    let from = world.operation().cursor;
    let steps = runbook::abort(&world.state, world.operation());
    intervene(world, Intervention::Abort { from, steps })
}

fn pick<T: Clone>(world: &mut World, choices: &[T]) -> T {
    choices[world.rng.random_range(0..choices.len())].clone()
}

/// Draws a policy. A choice that is listed twice is twice as likely.
pub fn any_policy(world: &mut World) -> Policy {
    Policy {
        bake_ms: pick(world, &[0, 0, 2_000, 10_000]),
        progress_deadline_ms: pick(world, &[0, 0, 30_000]),
        pause_after: pick(world, &[[].into(), [].into(), [1].into(), [1, 2].into()]),
        on_failure: pick(
            world,
            &[OnFailure::Rollback, OnFailure::Pause, OnFailure::Continue],
        ),
        max_failures: world.rng.random_range(0..2),
        stop_after: pick(
            world,
            &[None, None, Some(StepKind::Detach), Some(StepKind::Disable)],
        ),
        ..Policy::default()
    }
}

/// Runs chaos with random interventions in between, and counts the `accepted` ones.
pub fn run_chaos_with_interventions(
    world: &mut World,
    rounds: usize,
    nodes: usize,
    accepted: &mut ActionCounts,
) {
    for _ in 0..rounds {
        let node_index = world.rng.random_range(0..nodes);
        let failed_only = world.rng.random_bool(0.5);
        // Each action has a chance of 1 in 90, and a second draw makes the drastic ones rarer.
        // All other rounds only run chaos: a lossy network with random faults.
        let (verb, outcome) = match world.rng.random_range(0..90_usize) {
            0 => ("pause", pause(world)),
            1 => ("resume", resume(world)),
            2 => ("promote", promote(world)),
            3 => ("retry", retry(world, failed_only)),
            4 if world.rng.random_bool(0.2) => ("excuse", excuse(world, node_index)),
            5 if world.rng.random_bool(0.1) => ("abort", abort(world)),
            6 if world.operation().kind != OperationKind::Remove && world.rng.random_bool(0.1) => {
                world.unload_by_hand(node_index);
                continue;
            }
            _ => {
                world.run_chaos(1);
                continue;
            }
        };
        if outcome.is_ok() {
            *accepted.entry(verb).or_default() += 1;
        }
    }
}

/// Continues a paused operation, whatever it waits for.
pub fn continue_if_paused(world: &mut World) {
    if world.phase() != Phase::Paused {
        return;
    }
    let outcome = promote(world)
        .or_else(|_| resume(world))
        .or_else(|_| retry_failed(world));
    if let Err(code) = outcome {
        panic!(
            "seed {}: nothing helps: {code}: {:#?}",
            world.seed,
            world.operation()
        );
    }
}
