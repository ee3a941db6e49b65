//! Tests the policy of an operation (bakes, pauses, reactions to failures) and the interventions of
//! people (pause, retry, excuse, abort): all of them together under chaos, and then each rule by
//! itself.
//!
//! A wave *bakes* while it has to stay healthy, and the first wave is the *canary*. A removal
//! deletes the plugin's configurations (*entities*); after an abort, the step *attach* re-creates
//! them, and the removal ends as `Compensated`.
//!
//! `World::new(seed, nodes)` makes a group of model agents. `run(n)` lets `n` rounds of 250 ms
//! pass, and `finish` ends the faults of the agents and runs the operation to its end. The agent
//! of a *frozen* node neither acts nor reports, and the Kong of a *broken* node loads no release.
//!
//! To *excuse* a node lets an operation go on without it. A removed plugin that such a node still
//! has is a *leftover*.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_rollout::runbook;
use kctl_state::state::model::Group;
use kctl_state::state::operation::{
    Intervention, MAX_NOTES, NodeVerdict, OnFailure, Operation, OperationKind, OperationStep,
    Phase, Policy, StepKind,
};

use crate::people::ActionCounts;
use crate::people::{
    abort, any_policy, excuse, intervene, pause, promote, resume, retry_failed,
    run_chaos_with_interventions,
};
use crate::world::assertions::{
    assert_converged, assert_entities_restored, assert_leader_is_idle, assert_plugin_gone,
    assert_running_everywhere, assert_waits_for,
};
use crate::world::{MAX_OPERATION_ROUNDS, World, node};

fn start_install(seed: u64, nodes: usize, policy: Policy) -> World {
    let mut world = World::new(seed, nodes);
    world.policy = policy;
    world.install("1.0.0");
    world
}

/// Starts an install on six nodes, and runs it until the first wave bakes. Also returns that wave's
/// node.
fn start_baking() -> (World, usize) {
    let policy = Policy {
        bake_ms: 60_000,
        ..Policy::default()
    };
    let mut world = start_install(4, 6, policy);
    world.run_until("baking", |world| world.is_waiting_for("BAKING"));
    let canary = (0..6).find(|n| world.has_loaded(*n)).unwrap();
    (world, canary)
}

/// Runs an upgrade from 1.0.0 to 2.0.0 until its first wave is over.
fn upgrade_first_wave() -> World {
    let mut world = World::new(9, 5);
    world.install("1.0.0");
    world.finish();
    world.install("2.0.0");
    world.run_until("past its first wave", |world| {
        world
            .operation()
            .steps_of(StepKind::Enable)
            .any(OperationStep::is_over)
    });
    world
}

fn open_steps(world: &World) -> Vec<OperationStep> {
    world.operation().open_steps().cloned().collect()
}

#[test]
fn operations_end_after_chaos_with_random_interventions() {
    let mut accepted = ActionCounts::new();
    let mut phases = BTreeMap::<&str, usize>::new();
    let seeds = crate::seeds();
    for seed in &seeds {
        let nodes = 3 + (seed % 5) as usize;
        let mut world = World::new(*seed, nodes);
        world.policy = any_policy(&mut world);
        world.install("1.0.0");
        assert_eq!(
            world.operation().policy.max_failures,
            world.policy.max_failures
        );
        // Chaos alone seldom breaks more nodes than `max_failures` tolerates.
        if seed.is_multiple_of(4) {
            world.break_node(0);
            world.break_node(1);
        }
        run_chaos_with_interventions(&mut world, 400, nodes, &mut accepted);
        world.finish();
        assert!(
            world.phase().has_ended(),
            "seed {seed}: {:#?}",
            world.operation()
        );
        *phases.entry(world.phase().as_str()).or_default() += 1;

        if world.phase() == Phase::Succeeded {
            assert_converged(&world, "1.0.0");
            world.policy = any_policy(&mut world);
            world.create_entity();
            world.remove();
            run_chaos_with_interventions(&mut world, 400, nodes, &mut accepted);
            world.finish();
            *phases.entry(world.phase().as_str()).or_default() += 1;
            match world.phase() {
                // Aborted before it changed anything.
                Phase::Aborted => assert_converged(&world, "1.0.0"),
                // Aborted later, and undone.
                Phase::Compensated => {
                    assert_converged(&world, "1.0.0");
                    assert_entities_restored(&world);
                }
                Phase::Succeeded => assert_plugin_gone(&world),
                other => panic!("seed {seed}: {other:?}"),
            }
        } else {
            assert_plugin_gone(&world);
        }
        assert!(
            world
                .state
                .groups
                .values()
                .all(|group| group.leftovers.is_empty()),
            "seed {seed}: {:?}",
            world.state.groups
        );
    }

    // The test proves little unless all six kinds of intervention and all four final phases were
    // frequent.
    if seeds.len() > 1 {
        assert_eq!(accepted.len(), 6, "{accepted:?}");
        assert!(
            accepted.values().all(|count| *count > 20),
            "some verbs were used too rarely: {accepted:?}"
        );
        assert_eq!(phases.len(), 4, "{phases:?}");
        assert!(phases.values().all(|n| *n > 10), "{phases:?}");
    }
}

#[test]
fn a_paused_operation_dispatches_no_node_and_can_resume() {
    let mut world = start_install(1, 6, Policy::default());
    world.run_until("enabled", |world| world.count_loaded() >= 1);
    pause(&mut world).unwrap();
    assert_eq!(pause(&mut world).unwrap_err(), "OPERATION_PAUSED");

    world.run(200);
    assert!(world.count_loaded() < 6, "{:?}", world.waiting());
    assert_waits_for(&world, "PAUSED");
    assert_leader_is_idle(&world);
    assert_eq!(retry_failed(&mut world).unwrap_err(), "NOTHING_TO_RETRY");

    resume(&mut world).unwrap();
    assert_eq!(resume(&mut world).unwrap_err(), "OPERATION_NOT_PAUSED");
    world.finish();
    assert_running_everywhere(&world, "1.0.0");
    assert_eq!(pause(&mut world).unwrap_err(), "OPERATION_ENDED");
}

#[test]
fn a_failure_can_pause_the_operation_and_be_retried() {
    let mut world = start_install(
        2,
        6,
        Policy {
            on_failure: OnFailure::Pause,
            ..Policy::default()
        },
    );
    world.break_node(4);
    world.run_until("paused", |world| world.phase() == Phase::Paused);
    world.run(100);
    assert!(world.is_waiting_for("FAILURE_PAUSED"));
    assert_eq!(resume(&mut world).unwrap_err(), "FAILED_NODES");
    assert_eq!(promote(&mut world).unwrap_err(), "NOTHING_TO_PROMOTE");

    world.repair_node(4);
    retry_failed(&mut world).unwrap();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert!(!world.operation().is_partial());
    assert_running_everywhere(&world, "1.0.0");
    let mut entries = world
        .operation()
        .steps
        .iter()
        .flat_map(OperationStep::entries);
    assert!(
        entries.any(|(_, entry)| matches!(entry.verdict, Some(NodeVerdict::Failed(_)))),
        "history is kept"
    );
}

#[test]
fn on_failure_continue_ends_partially_but_fails_if_all_nodes_fail() {
    let policy = Policy {
        on_failure: OnFailure::Continue,
        ..Policy::default()
    };
    let mut world = start_install(3, 6, policy.clone());
    world.break_node(4);
    world.finish_despite_faults();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert!(world.operation().is_partial());
    assert_eq!(world.count_loaded(), 5);

    // With every node broken, there is nothing to continue with.
    let mut world = start_install(3, 4, policy);
    for n in 0..4 {
        world.break_node(n);
    }
    world.finish_despite_faults();
    assert_eq!(world.phase(), Phase::Failed);
    assert_plugin_gone(&world);
}

#[test]
fn a_node_that_loses_its_proof_during_the_bake_fails() {
    let (mut world, canary) = start_baking();
    world.run(100);
    assert_eq!(
        world.count_loaded(),
        1,
        "a wave waits for the bake of the one before"
    );

    world.unload_by_hand(canary);
    world.run_until("rolling back", |world| world.phase() == Phase::RollingBack);
    world.finish();
    assert_eq!(world.phase(), Phase::Failed);
    assert_eq!(world.error().code, Code::PROOF_LOST);
    assert_plugin_gone(&world);
}

#[test]
fn a_baking_node_fails_if_it_stays_unready_but_not_for_a_moment() {
    let (mut world, canary) = start_baking();

    // Five seconds are tolerated.
    world.make_unready(canary);
    world.run(20);
    assert_waits_for(&world, "NOT_READY");
    world.make_ready(canary);
    world.run(10);
    promote(&mut world).unwrap();

    // The node of the second wave stays unready.
    world.run_until("in the second wave", |world| world.count_loaded() == 2);
    world.run_until("baking again", |world| world.is_waiting_for("BAKING"));
    let second_node = (0..6)
        .find(|n| world.has_loaded(*n) && *n != canary)
        .unwrap();
    world.make_unready(second_node);
    world.run_until("rolling back", |world| world.phase() == Phase::RollingBack);
    assert_eq!(world.error().code, Code::NOT_READY);
}

#[test]
fn a_canary_waits_for_a_person() {
    let mut world = start_install(
        5,
        6,
        Policy {
            pause_after: [1].into(),
            bake_ms: 5_000,
            ..Policy::default()
        },
    );
    world.run_until("paused", |world| world.phase() == Phase::Paused);
    world.run(200);
    assert_waits_for(&world, "CANARY_PAUSED");
    assert_eq!(world.count_loaded(), 1);

    promote(&mut world).unwrap();
    for _ in 0..MAX_OPERATION_ROUNDS {
        assert_ne!(world.phase(), Phase::Paused, "a person is asked only once");
        if world.phase().has_ended() {
            break;
        }
        world.run(1);
    }
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn the_policy_decides_what_happens_without_progress() {
    for (on_failure, phase) in [
        (OnFailure::Rollback, Phase::Failed),
        (OnFailure::Pause, Phase::Paused),
    ] {
        let policy = Policy {
            progress_deadline_ms: 20_000,
            on_failure,
            ..Policy::default()
        };
        let mut world = start_install(6, 4, policy);

        // One node stops reporting until the progress deadline has passed.
        world.run(2);
        world.freeze(1);
        world.run_until("stopped", |world| {
            !matches!(world.phase(), Phase::Progressing)
        });
        world.thaw(1);
        world.run(400);
        assert_eq!(world.phase(), phase);
        let explanation = format!("{:?} {:?}", world.operation().error, world.waiting());
        assert!(explanation.contains("PROGRESS_DEADLINE"), "{explanation}");
    }
}

#[test]
fn an_excused_node_does_not_block_and_catches_up_when_it_returns() {
    // An install waits for a frozen node, and ends as partial once a person excuses it.
    let mut world = World::new(7, 5);
    world.freeze(2);
    world.install("1.0.0");
    world.run(200);
    assert_eq!(world.phase(), Phase::Progressing);

    excuse(&mut world, 2).unwrap();
    assert_eq!(excuse(&mut world, 2).unwrap_err(), "NOTHING_TO_EXCUSE");
    world.run(600);
    assert_eq!(world.phase(), Phase::Succeeded);
    assert!(world.operation().is_partial());
    assert_eq!(world.count_loaded(), 4);
    assert!(!world.has_loaded(2));

    world.thaw(2);
    world.run(100);
    assert_running_everywhere(&world, "1.0.0");

    // A removal that ended without a node is still carried out there later. Only then is the
    // leftover forgotten.
    world.freeze(2);
    world.remove();
    world.run_until("waiting", |world| world.is_waiting_for("AGENT_UNREACHABLE"));
    excuse(&mut world, 2).unwrap();
    world.run(600);
    assert_eq!(world.phase(), Phase::Succeeded, "{:?}", world.waiting());
    assert!(world.operation().is_partial());
    assert!(world.has_loaded(2));

    assert_references_to_leftover_are_reported(&mut world);

    // The node returns, and removes the plugin.
    world.thaw(2);
    world.run(100);
    assert_plugin_gone(&world);
    assert!(
        world
            .state
            .groups
            .values()
            .all(|group| group.leftovers.is_empty())
    );
    assert!(world.conditions().is_empty(), "{:?}", world.conditions());
}

/// Configures the removed plugin through node 2, which still has it, and deletes that entity again.
/// Nodes 0 and 1 scan Kong, and must report the entity only while it exists.
fn assert_references_to_leftover_are_reported(world: &mut World) {
    let condition = |node: &str, code: &str| (node.to_owned(), code.to_owned());
    let leftover = condition("n2", "LEFT_OVER");
    let references = ["n0", "n1"].map(|scanner| condition(scanner, "REFERENCED_AFTER_REMOVAL"));
    assert!(world.conditions().contains(&leftover));
    assert!(!world.conditions().contains(&references[0]));
    world.create_entity();
    world.run_until("reported by both scanners", |world| {
        world.conditions().is_superset(&references.clone().into())
    });
    world.delete_entities();
    world.run_until("free of references", |world| {
        world.conditions() == [leftover.clone()].into()
    });
}

#[test]
fn the_last_node_cannot_be_excused() {
    let mut world = start_install(8, 2, Policy::default());
    world.freeze(0);
    world.freeze(1);
    world.run(5);
    excuse(&mut world, 0).unwrap();
    assert_eq!(excuse(&mut world, 1).unwrap_err(), "EXCUSE_LAST_NODE");
    assert_eq!(excuse(&mut world, 7).unwrap_err(), "NODE_NOT_FOUND");
}

#[test]
fn an_aborted_install_restores_the_former_state() {
    let mut world = upgrade_first_wave();
    abort(&mut world).unwrap();
    assert_eq!(abort(&mut world).unwrap_err(), "OPERATION_ROLLING_BACK");
    assert_eq!(pause(&mut world).unwrap_err(), "OPERATION_ROLLING_BACK");
    world.finish();
    assert_eq!(world.phase(), Phase::Aborted);
    assert_eq!(world.operation().kind, OperationKind::Upgrade);
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn an_undo_during_a_rollback_is_recorded_and_changes_no_step() {
    let mut world = upgrade_first_wave();
    abort(&mut world).unwrap();
    let steps = world.operation().steps.clone();
    let requests = world.state.requests.len();

    intervene(&mut world, Intervention::Undo).unwrap();
    assert_eq!(world.operation().steps, steps);
    assert_eq!(world.state.requests.len(), requests + 1);
    world.finish();
    assert_running_everywhere(&world, "1.0.0");
}

/// Five nodes that run the plugin, which has two entities.
fn world_with_entities(seed: u64) -> World {
    let mut world = World::new(seed, 5);
    world.install("1.0.0");
    world.finish();
    world.create_entity();
    world.create_entity();
    world
}

#[test]
fn aborting_a_removal_that_has_changed_nothing_ends_it_at_once() {
    let mut world = world_with_entities(10);
    world.remove();
    abort(&mut world).unwrap();
    assert_eq!(world.phase(), Phase::Aborted);
    assert_eq!(world.error().code, Code::ABORTED);
    world.run(50);
    assert_running_everywhere(&world, "1.0.0");
    assert_eq!(world.entity_count(), 2);

    world.remove();
    world.finish();
    assert_plugin_gone(&world);
}

#[test]
fn entities_are_restored_only_after_every_node_loads_the_plugin_again() {
    let mut world = world_with_entities(10);
    world.remove();
    world.run_until_first_wave_disabled();
    let disabled_node = (0..5).find(|n| !world.has_loaded(*n)).unwrap();
    world.freeze(disabled_node);

    abort(&mut world).unwrap();
    world.run(400);
    assert_waits_for(&world, "AGENT_UNREACHABLE");
    assert_eq!(world.entity_count(), 0);

    world.thaw(disabled_node);
    world.finish();
    assert_eq!(world.phase(), Phase::Compensated);
    assert_running_everywhere(&world, "1.0.0");
    assert_eq!(world.entity_count(), 2);
}

#[test]
fn aborting_a_removal_restores_everything_in_reverse_order() {
    // Entities were recorded, no node was touched.
    let mut world = world_with_entities(10);
    world.remove();
    world.run_until("deleting", |world| !world.operation().entities.is_empty());
    abort(&mut world).unwrap();
    assert_eq!(open_steps(&world).len(), 1);
    assert_eq!(open_steps(&world)[0].kind, StepKind::Attach);
    assert!(open_steps(&world)[0].nodes.is_empty());
    assert_eq!(abort(&mut world).unwrap_err(), "OPERATION_ROLLING_BACK");
    world.finish();
    assert_eq!(world.phase(), Phase::Compensated);
    assert_entities_restored(&world);

    // All nodes have dropped the plugin. n2 has no Admin API, so it gets the plugin back first.
    world.remove();
    world.run_until("at its last barrier", |world| {
        world.operation().current_step().is_some_and(|step| {
            step.nodes.contains_key(&node(2)) && step.verified_nodes().count() == 1
        })
    });
    abort(&mut world).unwrap();
    let steps = open_steps(&world);
    assert_eq!(steps[0].kind, StepKind::Restore);
    assert_eq!(Vec::from_iter(steps[0].nodes.keys()), [&node(2)]);
    assert_eq!(steps.last().unwrap().kind, StepKind::Attach);
    assert_eq!(
        steps.iter().map(|step| step.nodes.len()).sum::<usize>(),
        5,
        "{steps:?}"
    );
    world.finish();
    assert_eq!(world.phase(), Phase::Compensated);
    assert_running_everywhere(&world, "1.0.0");
    assert_entities_restored(&world);
}

#[test]
fn aborting_the_removal_of_a_plugin_without_entities_attaches_nothing() {
    let mut world = World::new(12, 5);
    world.install("1.0.0");
    world.finish();
    world.remove();
    world.run_until_first_wave_disabled();
    abort(&mut world).unwrap();
    for step in open_steps(&world) {
        assert_eq!(step.kind, StepKind::Restore);
    }
    world.finish();
    assert_eq!(world.phase(), Phase::Compensated);
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn without_a_datastore_an_abort_restores_directives_but_attaches_nothing() {
    let mut world = world_with_entities(16);
    world.make_dbless();
    world.remove();
    world.run_until_first_wave_disabled();
    abort(&mut world).unwrap();
    assert!(!open_steps(&world).is_empty());
    for step in open_steps(&world) {
        assert_eq!(step.kind, StepKind::Restore);
    }
    world.finish();
    assert_eq!(world.phase(), Phase::Compensated);
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn entities_that_kong_refuses_are_reported_and_stay_saved() {
    let mut world = world_with_entities(13);
    world.remove();
    world.run_until_first_wave_disabled();
    world.delete_routes();
    abort(&mut world).unwrap();
    world.run_until("refused", |world| world.is_waiting_for("ENTITY_REFUSED"));
    world.finish();
    assert_eq!(world.phase(), Phase::Compensated);
    assert_eq!(world.operation().refused.len(), 2);
    assert_eq!(world.state.saved_entities().len(), 1);
}

#[test]
fn an_abort_with_wrong_steps_is_rejected() {
    let mut world = world_with_entities(14);
    world.remove();
    world.run_until_first_wave_disabled();
    let from = world.operation().cursor;
    let valid_steps = runbook::abort(&world.state, world.operation());

    let (waves, attach) = valid_steps.split_at(valid_steps.len() - 1);
    for (flaw, steps) in [
        ("no steps", vec![]),
        ("no attach step", waves.to_vec()),
        ("a missing wave", valid_steps[1..].to_vec()),
        ("the attach step first", [attach, waves].concat()),
        (
            "a wave twice",
            [&valid_steps[..1], &valid_steps[..]].concat(),
        ),
        (
            "a step of an install",
            vec![OperationStep::new(StepKind::Unstage, 0, [])],
        ),
    ] {
        let outcome = intervene(&mut world, Intervention::Abort { from, steps });
        assert_eq!(outcome.unwrap_err(), "SUPERSEDED", "{flaw}");
    }
    intervene(
        &mut world,
        Intervention::Abort {
            from,
            steps: valid_steps,
        },
    )
    .unwrap();
}

#[test]
fn a_removal_that_deletes_files_cannot_be_aborted() {
    let mut world = world_with_entities(15);
    world.remove();
    world.run_until("purging", |world| {
        world.operation().is_past_point_of_no_return()
    });
    assert_eq!(abort(&mut world).unwrap_err(), "PAST_POINT_OF_NO_RETURN");
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_plugin_gone(&world);
}

#[test]
fn operations_from_before_policies_and_interventions_can_be_read() {
    let world = start_install(11, 3, Policy::default());

    // Take the newer fields out of a present operation.
    let mut old = serde_json::to_value(world.operation()).unwrap();
    let operation = old.as_object_mut().unwrap();
    for field in ["interventions", "saved", "refused"] {
        operation.remove(field).unwrap();
    }
    let policy = operation["policy"].as_object_mut().unwrap();
    for field in [
        "bake_ms",
        "progress_deadline_ms",
        "pause_after",
        "on_failure",
    ] {
        policy.remove(field).unwrap();
    }

    let read: Operation = serde_json::from_value(old).unwrap();
    assert_eq!(&read, world.operation());
    let group: Group = serde_json::from_str(r#"{"plugins": {}}"#).unwrap();
    assert_eq!(group, Group::default());
}

#[test]
fn an_operation_can_be_aborted_after_the_most_interventions() {
    let mut world = start_install(8, 2, Policy::default());
    // Each pause and each resume adds a note to the operation, until it has no room for more.
    for _ in 0..MAX_NOTES / 2 {
        pause(&mut world).unwrap();
        resume(&mut world).unwrap();
    }
    assert_eq!(pause(&mut world).unwrap_err(), "RESOURCE_EXHAUSTED");

    abort(&mut world).unwrap();
    world.finish();
    assert_eq!(world.phase(), Phase::Aborted);
}

#[test]
fn a_lost_node_does_not_keep_the_others_from_rolling_back() {
    let mut world = start_install(
        9,
        3,
        Policy {
            pause_after: [2].into(),
            ..Policy::default()
        },
    );
    world.run_until("paused", |world| world.phase() == Phase::Paused);
    let changed: Vec<usize> = (0..3).filter(|n| world.has_loaded(*n)).collect();
    assert!(changed.len() > 1, "{changed:?}");

    world.freeze(changed[0]);
    abort(&mut world).unwrap();
    world.run_until("the others are restored", |world| {
        changed[1..].iter().all(|n| !world.has_loaded(*n))
    });
}
