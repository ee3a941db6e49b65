//! Tests how long a removal watches the routes of the deleted configurations, and what it does
//! meanwhile. `traffic.rs` explains the fixtures.

use kctl_state::state::operation::{Phase, Policy, StepKind, TrafficCheck};

use crate::traffic::successes;
use crate::traffic_routes::route;
use crate::world::World;

/// The time in which a route's sample is complete.
const SAMPLE_MS: u64 = 2_500;

/// Begins the removal of a plugin whose route is busy, and runs until its configuration is deleted.
fn delete_configuration(nodes: usize, policy: Policy) -> World {
    let mut world = World::new(1, nodes);
    world.install("1.0.0");
    world.finish();
    world.create_entity();
    // The wait for a read replica would hide those of the watch.
    for node in world.state.nodes.values_mut() {
        node.facts.propagation_ms = 0;
    }
    for n in 0..nodes {
        world.set_answers(n, successes(2), successes(2));
        world.set_routes(n, &[route("orders", &[200], &[200])]);
    }
    world.run(60);

    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        ..policy
    };
    world.remove();
    world.run_until("the deletion", |world| world.entities.is_empty());
    world
}

fn measure_ms_until(world: &mut World, is_done: impl Fn(&World) -> bool) -> u64 {
    let start = world.now;
    world.run_until("the next step", is_done);
    world.now.since(start)
}

fn has_begun(world: &World, kind: StepKind) -> bool {
    !world.operation().dispatched_nodes(&[kind]).is_empty()
}

#[test]
fn the_first_wave_begins_after_a_first_look() {
    let mut world = delete_configuration(2, Policy::default());
    let waited_ms = measure_ms_until(&mut world, |world| has_begun(world, StepKind::Disable));
    assert!((500..1_500).contains(&waited_ms), "{waited_ms} ms");
}

#[test]
fn a_node_that_is_drained_for_its_reload_waits_for_the_whole_sample() {
    let mut world = delete_configuration(2, Policy::default());
    world.drain_for_changes(1);
    let waited_ms = measure_ms_until(&mut world, |world| has_begun(world, StepKind::Disable));
    assert!(waited_ms >= SAMPLE_MS, "{waited_ms} ms");
}

#[test]
fn the_files_stay_until_a_busy_route_has_answered() {
    let mut world = delete_configuration(1, Policy::default());
    world.set_routes(0, &[route("orders", &[], &[])]);
    world.run(24);
    assert!(has_begun(&world, StepKind::Disable));
    assert!(!has_begun(&world, StepKind::Purge));

    world.set_routes(0, &[route("orders", &[200], &[200])]);
    let waited_ms = measure_ms_until(&mut world, |world| has_begun(world, StepKind::Purge));
    assert!(waited_ms <= 1_000, "{waited_ms} ms");
}

#[test]
fn the_sample_is_complete_before_a_pause() {
    let policy = Policy {
        stop_after: Some(StepKind::Detach),
        ..Policy::default()
    };
    let mut world = delete_configuration(1, policy);
    let waited_ms = measure_ms_until(&mut world, |world| world.phase() == Phase::Paused);
    assert!(waited_ms >= SAMPLE_MS, "{waited_ms} ms");
}

#[test]
fn the_sample_is_complete_before_a_stuck_node_pauses_the_removal() {
    let policy = Policy {
        progress_deadline_ms: 1_500,
        ..Policy::default()
    };
    let mut world = delete_configuration(1, policy);
    world.run_until("the wave", |world| has_begun(world, StepKind::Disable));
    world.freeze(0);
    let waited_ms = measure_ms_until(&mut world, |world| world.phase() == Phase::Paused);
    assert!(waited_ms >= SAMPLE_MS, "{waited_ms} ms");
}

#[test]
fn the_sample_is_complete_before_the_files_are_deleted() {
    let mut world = delete_configuration(1, Policy::default());
    world.run_until("the wave", |world| has_begun(world, StepKind::Disable));
    let waited_ms = measure_ms_until(&mut world, |world| has_begun(world, StepKind::Purge));
    assert!(waited_ms >= SAMPLE_MS, "{waited_ms} ms");
}
