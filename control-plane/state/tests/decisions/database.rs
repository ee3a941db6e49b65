//! Tests that a rollout waits, and does not blame the release, while Kong cannot reach its
//! database.
//!
//! `World::new(seed, nodes)` makes a group of model agents. `run(n)` lets `n` rounds of 250 ms
//! pass, and `finish` ends the faults of the agents and runs the operation to its end.

use kctl_protocol::codes::Code;
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::{Counts, Slice, Timeline};
use kctl_rollout::traffic::verdict::change::measure_baseline;
use kctl_state::state::operation::{Phase, Policy};

use crate::world::World;
use crate::world::assertions::assert_plugin_gone;

const NODES: usize = 4;
/// How long a wave of nodes must stay healthy before the next one begins.
const BAKE_MS: u64 = 5_000;
/// Longer than [`BAKE_MS`], and longer than a Kong may be unready before its node fails.
const OUTAGE_MS: u64 = 30_000;

fn start_install(policy: Policy) -> World {
    let mut world = World::new(1, NODES);
    world.policy = Policy {
        bake_ms: BAKE_MS,
        ..policy
    };
    world.install("1.0.0");
    world
}

/// Runs an install until its first wave has the release, and must stay healthy for a while.
fn start_baking() -> World {
    let mut world = start_install(Policy::default());
    world.run_until("baking", |world| world.is_waiting_for("BAKING"));
    world
}

fn run_without_database(world: &mut World) {
    world.cut_database();
    let end = world.now.plus_ms(OUTAGE_MS);
    world.run_until("the end of the outage", |world| world.now >= end);
}

fn run_until_failure(world: &mut World) -> Code {
    world.run_until("the failure", |world| world.operation().error.is_some());
    world.error().code
}

#[test]
fn an_outage_at_any_moment_is_one_wait_and_the_rollout_goes_on() {
    // Begin the outage after each possible number of rounds, until the rollout is over before it.
    for rounds in 0.. {
        let mut world = start_install(Policy::default());
        world.run(rounds);
        if (0..NODES).all(|n| world.has_loaded(n)) {
            break;
        }
        run_without_database(&mut world);
        let reasons: Vec<_> = world.waiting().iter().map(|wait| &wait.reason).collect();
        assert_eq!(
            reasons,
            [&Code::DATABASE_UNREACHABLE],
            "after {rounds} rounds"
        );

        world.restore_database();
        world.finish();
        assert_eq!(world.phase(), Phase::Succeeded, "after {rounds} rounds");
    }
}

#[test]
fn past_any_deadline_the_failure_names_the_database() {
    let short_deadline = Policy {
        progress_deadline_ms: 10_000,
        ..Policy::default()
    };
    for mut world in [
        start_install(Policy::default()),
        start_install(short_deadline),
        start_baking(),
    ] {
        world.cut_database();
        world.run(40);
        // The node deadline is longer than `run_until` waits, so skip half of it.
        world.now = world
            .now
            .plus_ms(world.operation().policy.node_deadline_ms / 2);
        assert_eq!(run_until_failure(&mut world), Code::DATABASE_UNREACHABLE);

        world.restore_database();
        world.finish();
        assert_plugin_gone(&world);
    }
}

#[test]
fn a_kong_that_stays_unready_after_the_outage_fails_after_the_usual_time() {
    let mut world = start_baking();
    for n in 0..NODES {
        world.make_unready(n);
    }
    run_without_database(&mut world);

    // The outage does not count as time in which Kong was unready, so no node fails at once.
    world.restore_database();
    world.run(2);
    assert_eq!(world.phase(), Phase::Progressing);
    assert_eq!(run_until_failure(&mut world), Code::NOT_READY);
}

#[test]
fn a_release_is_compared_with_the_time_before_a_long_outage() {
    let healthy_second = Counts {
        requests: 10,
        successes: 10,
        ..Counts::default()
    };
    let outage = Counts {
        outage_ms: 1_000,
        ..Counts::default()
    };

    // 200 seconds of traffic, then 200 seconds of outage: far more than a baseline's minute.
    let mut timeline = Timeline::default();
    for second in 0..400 {
        let counts = if second < 200 { healthy_second } else { outage };
        timeline.push(
            Slice {
                counts,
                ..Slice::default()
            },
            Timestamp(second * 1_000),
        );
    }

    let baseline = measure_baseline(timeline.ending_at(timeline.until), timeline.until);
    // The outage does not dilute the rate of requests a second.
    assert_eq!(
        baseline.successes * 1_000 / baseline.ms,
        healthy_second.successes
    );
}
