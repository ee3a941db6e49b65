//! Rollouts while Kong cannot reach its database.

use kctl_core::rollout::traffic::verdict::measure_baseline;
use kctl_core::state::operation::{Phase, Policy};
use kctl_shared::codes::Code;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, Slice, Timeline};

use crate::world::World;

const NODES: usize = 4;
/// Longer than the bake, and than a Kong may be unready.
const OUTAGE_MS: u64 = 30_000;

fn installing(policy: Policy) -> World {
    let mut world = World::new(1, NODES);
    world.policy = Policy {
        bake_ms: 5_000,
        ..policy
    };
    world.install("1.0.0");
    world
}

fn baking() -> World {
    let mut world = installing(Policy::default());
    world.run_until("baking", |w| w.waits_for("BAKING"));
    world
}

fn cut_for_a_while(world: &mut World) {
    world.cut_database();
    let end = world.now.plus_ms(OUTAGE_MS);
    world.run_until("the end of the outage", |w| w.now >= end);
}

fn failure(world: &mut World) -> Code {
    world.run_until("the failure", |w| w.operation().error.is_some());
    world.operation().error.clone().unwrap().code
}

#[test]
fn an_outage_at_any_moment_is_one_wait_and_the_rollout_goes_on() {
    for rounds in 0.. {
        let mut world = installing(Policy::default());
        world.run(rounds);
        if (0..NODES).all(|n| world.has(n)) {
            break;
        }
        cut_for_a_while(&mut world);
        let reasons: Vec<_> = world.waiting().iter().map(|wait| &wait.reason).collect();
        assert_eq!(
            reasons,
            [&Code::DATABASE_UNREACHABLE],
            "after {rounds} rounds"
        );

        world.mend_database();
        world.heal();
        assert_eq!(world.phase(), Phase::Succeeded, "after {rounds} rounds");
    }
}

#[test]
fn past_any_deadline_the_failure_names_the_database() {
    let impatient = Policy {
        progress_deadline_ms: 10_000,
        ..Policy::default()
    };
    for mut world in [
        installing(Policy::default()),
        installing(impatient),
        baking(),
    ] {
        world.cut_database();
        world.run(40);
        world.now = world
            .now
            .plus_ms(world.operation().policy.node_deadline_ms / 2);
        assert_eq!(failure(&mut world), Code::DATABASE_UNREACHABLE);

        world.mend_database();
        world.heal();
        world.assert_gone();
    }
}

#[test]
fn a_kong_that_stays_unready_after_the_outage_fails_after_the_usual_time() {
    let mut world = baking();
    (0..NODES).for_each(|n| world.unready(n, true));
    cut_for_a_while(&mut world);

    world.mend_database();
    world.run(2);
    assert_eq!(world.phase(), Phase::Progressing);
    assert_eq!(failure(&mut world), Code::NOT_READY);
}

#[test]
fn a_release_is_compared_with_the_time_before_a_long_outage() {
    let served = Counts {
        requests: 10,
        successes: 10,
        ..Counts::default()
    };
    let outage = Counts {
        outage_ms: 1_000,
        ..Counts::default()
    };
    let mut timeline = Timeline::default();
    for second in 0..400 {
        let counts = if second < 200 { served } else { outage };
        timeline.push(
            Slice {
                counts,
                ..Slice::default()
            },
            Timestamp(second * 1_000),
        );
    }

    let before = measure_baseline(timeline.ending_at(timeline.until), timeline.until);
    assert_eq!(before.successes * 1_000 / before.ms, served.successes);
}
