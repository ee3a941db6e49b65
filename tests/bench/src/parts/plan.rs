//! The cost of the pure functions `plan`, `node_spec` and `apply`, and of a snapshot, with many nodes and plugins.
//!
//! A member cannot be asked for one of them alone, so this calls the libraries of kctl in this process.

mod world;

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kctl_control_plane::desired::node_spec;
use kctl_control_plane::raft::{Consensus, ConsensusConfig, MemberAddress, Sled};
use kctl_control_plane::rollout;
use kctl_control_plane::state::operation::StepKind;
use kctl_net::network::{Tcp, dialer};
use kctl_shared::time::Timestamp;
use kctl_tests::resources::memory;

use crate::harness;
use crate::harness::figures::{median, millis, quantile};
use crate::harness::report::{Report, Target};

use world::{PLUGINS, World};

/// One `plan`, at most, in milliseconds.
const PLAN_MS: f64 = 10.0;
/// One `node_spec`, at most, in microseconds.
const SPEC_US: f64 = 50.0;
/// The state, at most, in MiB.
const STATE_MIB: f64 = 200.0;
/// One snapshot, encoded and on disk, at most, in milliseconds.
const SNAPSHOT_MS: f64 = 2_000.0;
/// The number of nodes that the targets are for.
const TARGET_NODES: usize = 10_000;

/// Measures `rounds` of each function with so many nodes.
pub fn run(report: &mut Report, rounds: usize, nodes: usize) {
    // With fewer nodes the targets shrink in proportion, but not below a tenth, because some costs are fixed.
    let scaled = |most: f64| Target::AtMost(most * (nodes as f64 / TARGET_NODES as f64).max(0.1));
    let what = |what: &str| format!("{nodes} nodes, {PLUGINS} plugins: {what} (library call)");

    let before = memory("self");
    let mut world = World::new(nodes);
    let mib = memory("self").saturating_sub(before) as f64 / 1024.0;
    for (command, took) in world.took() {
        println!(
            "  apply {command:<52} {:10.3} ms, 99 % below {:.3}",
            median(took),
            quantile(took, 0.99)
        );
    }
    report.check(&what("replicated state"), mib, "MiB", scaled(STATE_MIB));
    report.check(
        &what("a snapshot"),
        snapshot(&world, rounds.min(5)),
        "ms",
        scaled(SNAPSHOT_MS),
    );

    let mut slowest: f64 = 0.0;
    let mut plan = |when: &str, world: &World| {
        let plans = times(rounds, || {
            drop(black_box(rollout::plan(
                &world.state,
                &world.fleet,
                world.now,
            )))
        });
        println!("  plan, {when:<52} {:10.3} ms", median(&plans));
        slowest = slowest.max(median(&plans));
    };
    world.report();
    plan("no live operation", &world);
    world.begin();
    plan("one live, its first step not dispatched yet", &world);
    world.dispatch(StepKind::Stage);
    plan("one live, no node has answered", &world);
    let specs = times(3, || {
        world
            .state
            .nodes
            .keys()
            .for_each(|id| drop(black_box(node_spec(&world.state, id))))
    });
    world.answer(2);
    plan("one live, half of the nodes have answered", &world);
    world.answer(1);
    plan("one live, all nodes have answered", &world);

    report.check(
        &what("`plan` in its slowest phase"),
        slowest,
        "ms",
        scaled(PLAN_MS),
    );
    report.check(
        &what("`node_spec`"),
        median(&specs) * 1000.0 / nodes as f64,
        "µs",
        Target::AtMost(SPEC_US),
    );
}

/// Calls `what` and returns the milliseconds of each call.
fn times(rounds: usize, mut what: impl FnMut()) -> Vec<f64> {
    let timed = |()| {
        let start = Instant::now();
        what();
        millis(start.elapsed())
    };
    std::iter::repeat_n((), rounds).map(timed).collect()
}

/// Builds the same state in a real member, to measure the product's own snapshots. Returns their median milliseconds.
fn snapshot(world: &World, rounds: usize) -> f64 {
    let temp = harness::directory("kctl-bench-plan-");
    let took = harness::runtime().block_on(async {
        let members = [(
            1,
            MemberAddress {
                raft: "http://127.0.0.1:1".into(),
                ..MemberAddress::default()
            },
        )];
        let mut config = ConsensusConfig::new(1, temp.path().join("m"), members.into());
        config.snapshot_every = u64::MAX;
        let (consensus, _unserved) = Consensus::open(config, &Sled, dialer(Arc::new(Tcp), false))
            .await
            .unwrap();
        let mut led = consensus.watch_leadership();
        led.wait_for(|l| l.is_leader).await.unwrap();
        for commands in world::commands(world.nodes()) {
            for outcome in consensus.propose(commands).await.unwrap() {
                outcome.unwrap();
            }
        }
        let mut took = Vec::new();
        for round in 0..rounds {
            // Without a new entry there would be no new snapshot.
            consensus
                .propose(vec![world::release(PLUGINS + 1 + round)])
                .await
                .unwrap();
            let start = Instant::now();
            consensus.snapshot().await.unwrap();
            took.push(millis(start.elapsed()));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        consensus.shutdown().await;
        took
    });
    median(&took)
}

/// The time at which the simulated cluster starts.
const EPOCH: Timestamp = Timestamp(1_000_000);
