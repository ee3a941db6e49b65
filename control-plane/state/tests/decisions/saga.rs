//! Tests that every kind of operation ends correctly when single steps fail once, including the
//! steps of its rollback, and when every command arrives twice.
//!
//! An install or upgrade has the steps `Stage`, `Preflight` and `Enable`, and rolls back with
//! `Restore` and `Unstage`. A removal has `Disable` and `Purge`; after an abort it ends as
//! `Compensated`.
//!
//! `World::new(seed, nodes)` makes a group of model agents. `run(n)` lets `n` rounds of 250 ms
//! pass, and `finish` ends the faults of the agents and runs the operation to its end.
//!
//! With `world.twice`, every command is proposed twice, and every agent acts twice.

use kctl_state::state::operation::StepKind::{
    Disable, Enable, Preflight, Purge, Restore, Stage, Unstage,
};
use kctl_state::state::operation::{OnFailure, Phase, Policy, StepKind};

use crate::people::{abort, retry_failed};
use crate::world::World;
use crate::world::assertions::{
    assert_entities_restored, assert_plugin_gone, assert_running_everywhere,
};

#[derive(Clone, Copy, Debug)]
enum Scenario {
    Install,
    Upgrade,
    Remove,
    /// A removal that is aborted after nodes have dropped the plugin.
    AbortedRemoval,
}

/// A world in which the scenario can start.
fn prepare_world(scenario: Scenario, on_failure: OnFailure) -> World {
    let mut world = World::new(5, 4);
    if !matches!(scenario, Scenario::Install) {
        world.install("1.0.0");
        world.finish();
        for _ in 0..3 {
            world.create_entity();
        }
    }
    world.policy = Policy {
        on_failure,
        ..Policy::default()
    };
    world
}

fn start(world: &mut World, scenario: Scenario) {
    match scenario {
        Scenario::Install => world.install("1.0.0"),
        Scenario::Upgrade => world.install("2.0.0"),
        Scenario::Remove => world.remove(),
        Scenario::AbortedRemoval => {
            world.remove();
            world.run_until_first_wave_disabled();
            abort(world).unwrap();
        }
    }
}

/// Asserts that nothing of the failed attempt is left, and that the state before it is restored.
fn assert_rolled_back(world: &World, scenario: Scenario) {
    match scenario {
        Scenario::Install => assert_plugin_gone(world),
        Scenario::Upgrade | Scenario::Remove | Scenario::AbortedRemoval => {
            assert_running_everywhere(world, "1.0.0")
        }
    }
}

fn assert_completed(world: &World, scenario: Scenario) {
    match scenario {
        Scenario::Install => assert_running_everywhere(world, "1.0.0"),
        Scenario::Upgrade => assert_running_everywhere(world, "2.0.0"),
        Scenario::Remove => assert_plugin_gone(world),
        Scenario::AbortedRemoval => {
            assert_running_everywhere(world, "1.0.0");
            assert_entities_restored(world);
        }
    }
}

/// The scenario, the steps that fail once in it, and how it ends under `--on-failure rollback`. A
/// removal and a rollback retry a failed node instead.
const OUTCOMES: &[(Scenario, &[StepKind], Phase)] = &[
    (Scenario::Install, &[Stage], Phase::Failed),
    (Scenario::Install, &[Preflight], Phase::Failed),
    (Scenario::Install, &[Enable], Phase::Failed),
    (Scenario::Install, &[Enable, Restore], Phase::Failed),
    (Scenario::Install, &[Enable, Unstage], Phase::Failed),
    (Scenario::Install, &[Stage, Unstage], Phase::Failed),
    (Scenario::Upgrade, &[Stage], Phase::Failed),
    (Scenario::Upgrade, &[Preflight], Phase::Failed),
    (Scenario::Upgrade, &[Enable], Phase::Failed),
    (Scenario::Upgrade, &[Enable, Restore], Phase::Failed),
    (Scenario::Upgrade, &[Enable, Unstage], Phase::Failed),
    (Scenario::Remove, &[Disable], Phase::Succeeded),
    (Scenario::Remove, &[Purge], Phase::Succeeded),
    (Scenario::Remove, &[Disable, Purge], Phase::Succeeded),
    (Scenario::AbortedRemoval, &[Restore], Phase::Compensated),
    (
        Scenario::AbortedRemoval,
        &[Restore, Restore],
        Phase::Compensated,
    ),
];

#[test]
fn each_step_and_each_rollback_step_may_fail_once() {
    for (scenario, kinds, phase) in OUTCOMES {
        for twice in [false, true] {
            let mut world = prepare_world(*scenario, OnFailure::Rollback);
            world.twice = twice;
            for kind in *kinds {
                world.fail_once_in(*kind);
            }
            start(&mut world, *scenario);
            world.finish();

            let row = format!("{scenario:?} failing at {kinds:?}, twice: {twice}");
            assert!(
                world.pending_failures.is_empty(),
                "{row}: not every step failed"
            );
            assert_eq!(world.phase(), *phase, "{row}");
            if *phase == Phase::Failed {
                assert_rolled_back(&world, *scenario)
            } else {
                assert_completed(&world, *scenario)
            }
        }
    }
}

#[test]
fn a_retry_succeeds_after_one_failure() {
    for scenario in [Scenario::Install, Scenario::Upgrade] {
        for kind in [Stage, Preflight, Enable] {
            let mut world = prepare_world(scenario, OnFailure::Pause);
            world.fail_once_in(kind);
            start(&mut world, scenario);
            world.run_until("paused", |world| world.phase() == Phase::Paused);

            retry_failed(&mut world).unwrap();
            world.finish();
            assert_eq!(
                world.phase(),
                Phase::Succeeded,
                "{scenario:?} failing at {kind:?}"
            );
            assert_completed(&world, scenario);
        }
    }
}

#[test]
fn operations_end_the_same_if_everything_happens_twice() {
    for scenario in [
        Scenario::Install,
        Scenario::Upgrade,
        Scenario::Remove,
        Scenario::AbortedRemoval,
    ] {
        let mut world = prepare_world(scenario, OnFailure::Rollback);
        world.twice = true;
        start(&mut world, scenario);
        world.finish();
        let phase = if matches!(scenario, Scenario::AbortedRemoval) {
            Phase::Compensated
        } else {
            Phase::Succeeded
        };
        assert_eq!(world.phase(), phase, "{scenario:?}");
        assert_completed(&world, scenario);
    }
}

/// One node, the applier, deletes and re-creates the plugin's configurations. That fails only if
/// the applier becomes unreachable.
#[test]
fn an_unreachable_applier_is_replaced() {
    for scenario in [Scenario::Remove, Scenario::AbortedRemoval] {
        let mut world = prepare_world(scenario, OnFailure::Rollback);
        start(&mut world, scenario);
        world.run(3);
        let applier = world
            .operation()
            .applier
            .as_ref()
            .map(|applier| applier.node.to_string())
            .unwrap();

        // Stop its agent for 30 seconds, which is longer than its lease.
        let applier_number = applier.trim_start_matches('n').parse().unwrap();
        world.freeze(applier_number);
        world.run(120);

        let successor = world
            .operation()
            .applier
            .as_ref()
            .map(|applier| applier.node.to_string());
        assert_ne!(successor, Some(applier), "{scenario:?}");
        world.finish();
        assert_completed(&world, scenario);
    }
}
