//! Tests removals that pause after one of their steps (`--step`, the policy's `stop_after`).
//!
//! A removal deletes the plugin's entities (*detach*), unloads it (*disable*), and deletes its
//! files (*purge*). An *entity* is one of the plugin's configurations in Kong.
//!
//! `World::new(seed, nodes)` makes a group of model agents. `run(n)` lets `n` rounds of 250 ms
//! pass, and `finish` ends the faults of the agents and runs the operation to its end.

use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::EntityReport;
use kctl_state::state::Command;
use kctl_state::state::operation::{PauseCause, Phase, Policy, StepKind, StepPhase};

use crate::people::{abort, promote, resume, retry_all};
use crate::world::assertions::{
    assert_converged, assert_entities_restored, assert_files_everywhere, assert_leader_is_idle,
    assert_plugin_gone, assert_waits_for,
};
use crate::world::{MAX_OPERATION_ROUNDS, World};

const NODES: usize = 4;

/// Runs until the removal has stopped after `step`, with nothing left to propose.
fn remove_until_paused_after(seed: u64, step: StepKind) -> World {
    let mut world = World::new(seed, NODES);
    world.install("1.0.0");
    world.finish();
    world.create_entity();
    world.policy = Policy {
        stop_after: Some(step),
        ..Policy::default()
    };
    world.remove();
    world.run_until("paused", |world| world.phase() == Phase::Paused);
    world.run(200);
    assert_eq!(world.phase(), Phase::Paused);
    assert_waits_for(&world, "STEP_DONE");
    assert_leader_is_idle(&world);
    assert_files_everywhere(&world);
    world
}

/// Resumes the removal, and asserts that it succeeds without another pause.
fn resume_to_end(world: &mut World) {
    resume(world).unwrap();
    for _ in 0..MAX_OPERATION_ROUNDS {
        assert_ne!(world.phase(), Phase::Paused, "a person is asked only once");
        if world.phase().has_ended() {
            break;
        }
        world.run(1);
    }
    assert_eq!(world.phase(), Phase::Succeeded, "{:?}", world.waiting());
    assert_plugin_gone(world);
}

#[test]
fn after_detach_every_node_still_has_the_plugin() {
    for seed in 0..10 {
        let mut world = remove_until_paused_after(seed, StepKind::Detach);
        assert_eq!(world.count_loaded(), NODES);
        assert!(!world.operation().entities.is_empty());
        assert_eq!(promote(&mut world).unwrap_err(), "NOTHING_TO_PROMOTE");
        assert_eq!(retry_all(&mut world).unwrap_err(), "NOTHING_TO_RETRY");
        resume_to_end(&mut world);
    }
}

#[test]
fn entities_created_during_the_stop_are_found_before_the_removal_continues() {
    for (seed, step) in
        (0..10).flat_map(|seed| [(seed, StepKind::Detach), (seed, StepKind::Disable)])
    {
        let mut world = remove_until_paused_after(seed, step);
        let recorded_before = world.operation().entities.len();
        world.create_entity();
        world.run(50);
        assert_files_everywhere(&world);

        resume(&mut world).unwrap();
        // After the disable step, the removal has to start over, and stops there again.
        if step == StepKind::Disable {
            world.run_until("paused", |world| world.phase() == Phase::Paused);
            resume(&mut world).unwrap();
        }

        world.finish();
        assert_eq!(world.phase(), Phase::Succeeded, "seed {seed}");
        assert_eq!(
            world.operation().entities.len(),
            recorded_before + 1,
            "seed {seed}"
        );
        assert_plugin_gone(&world);
    }
}

#[test]
fn after_disable_no_node_runs_the_plugin_and_an_abort_restores_it() {
    for seed in 0..10 {
        let mut world = remove_until_paused_after(seed, StepKind::Disable);
        assert_eq!(world.count_loaded(), 0);
        assert!(!world.operation().is_past_point_of_no_return());
        let passed = world
            .operation()
            .steps
            .iter()
            .filter(|step| step.phase == StepPhase::Done)
            .count();
        abort(&mut world).unwrap();
        world.finish();
        assert_eq!(
            world.phase(),
            Phase::Compensated,
            "seed {seed}, after {passed} steps"
        );
        assert_converged(&world, "1.0.0");
        assert_entities_restored(&world);
    }
}

#[test]
fn after_disable_the_removal_can_continue() {
    for seed in 0..10 {
        resume_to_end(&mut remove_until_paused_after(seed, StepKind::Disable));
    }
}

#[test]
fn a_hold_after_a_step_that_the_policy_does_not_name_is_rejected() {
    let mut world = World::new(1, NODES);
    world.install("1.0.0");
    world.finish();
    world.remove();
    let operation = world.operation().id.clone();
    let from = world.operation().cursor;
    // This removal has no `stop_after`.
    let pause = Command::Pause {
        operation,
        from,
        cause: PauseCause::Step(StepKind::Detach),
        failed_node: None,
    };
    assert_eq!(world.try_propose(pause).unwrap_err(), "SUPERSEDED");
}

/// The *Admin API fence* is the scan for entities that a removal needs before nodes without an
/// Admin API drop the plugin. One node may scan for two operations, even under the same grant.
#[test]
fn a_scan_for_another_operation_does_not_pass_the_admin_api_fence() {
    let mut world = World::new(3, 4);
    world.install("1.0.0");
    world.finish();
    world.create_entity();
    world.remove();
    world.run_until("all have dropped it", |world| {
        world.is_waiting_for("SCANNING")
    });

    // The applier is the node that scans, and its grant identifies that assignment.
    let applier = world.operation().applier.clone().unwrap();
    let passes_with_scan_for = |operation: &OperationId| {
        let mut fleet = world.fleet.clone();
        let empty_scan = EntityReport {
            grant: applier.grant,
            operation: operation.clone(),
            scans: 2,
            empty_in_a_row: 2,
            ..EntityReport::default()
        };
        fleet.reports.get_mut(&applier.node).unwrap().status.task = Some(empty_scan);
        let plan = kctl_rollout::plan(&world.state, &fleet, world.now);
        plan.commands
            .iter()
            .any(|command| matches!(command, Command::AdvanceCursor { .. }))
    };
    assert!(
        passes_with_scan_for(&world.current),
        "the scan is the only thing missing"
    );
    assert!(!passes_with_scan_for(&OperationId::new("another")));
}
