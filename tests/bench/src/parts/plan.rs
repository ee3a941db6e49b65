//! Measures the leader's pure functions with many nodes and plugins: `plan` (its next decisions),
//! `node_spec` (a node's desired state) and `apply` (a committed command). Also times a snapshot.
//!
//! A member cannot be asked for one of them alone, so this calls the libraries of kctl in this
//! process.

mod world;

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kctl_net::network::{Tcp, dialer};
use kctl_protocol::time::Timestamp;
use kctl_raft::{Consensus, ConsensusConfig, MemberAddress, Sled};
use kctl_state::desired::node_spec;
use kctl_state::state::operation::StepKind;
use kctl_tests::resources::anonymous_kib;

use self::world::{PLUGINS, World};
use crate::harness;
use crate::harness::figures::{median, millis, quantile};
use crate::harness::report::{Report, Target};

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

const MAX_SNAPSHOT_ROUNDS: usize = 5;
/// Each of these rounds computes the specs of all nodes.
const SPEC_ROUNDS: usize = 3;
/// The time at which the simulated cluster starts.
const START_TIME: Timestamp = Timestamp(1_000_000);

/// Scales a target to the number of nodes, but not below a tenth, because some costs are fixed.
fn scale_target(limit: f64, nodes: usize) -> Target {
    Target::AtMost(limit * (nodes as f64 / TARGET_NODES as f64).max(0.1))
}

/// Measures `rounds` of each function with so many nodes.
pub fn run(report: &mut Report, rounds: usize, nodes: usize) {
    let label = |what: &str| format!("{nodes} nodes, {PLUGINS} plugins: {what} (library call)");

    let memory_before = anonymous_kib("self");
    let mut world = World::new(nodes);
    let mib = anonymous_kib("self").saturating_sub(memory_before) as f64 / 1024.0;
    for (command, times) in world.apply_times() {
        println!(
            "  apply {command:<52} {:10.3} ms, 99 % below {:.3}",
            median(times),
            quantile(times, 0.99)
        );
    }
    report.check(
        &label("replicated state"),
        mib,
        "MiB",
        scale_target(STATE_MIB, nodes),
    );
    report.check(
        &label("a snapshot"),
        measure_snapshot(&world, rounds.min(MAX_SNAPSHOT_ROUNDS)),
        "ms",
        scale_target(SNAPSHOT_MS, nodes),
    );

    // Take one more install through its first step, and measure `plan` in each phase.
    let mut slowest: f64 = 0.0;
    let mut measure_phase = |phase: &str, world: &World| {
        slowest = slowest.max(measure_plan(phase, world, rounds));
    };
    world.report_from_all_nodes();
    measure_phase("no live operation", &world);
    world.start_install();
    measure_phase("one live, its first step not dispatched yet", &world);
    world.dispatch(StepKind::Stage);
    measure_phase("one live, no node has answered", &world);
    let spec_times = time_calls(SPEC_ROUNDS, || {
        for id in world.state.nodes.keys() {
            black_box(node_spec(&world.state, id));
        }
    });
    world.report_from_every_nth_node(2);
    measure_phase("one live, half of the nodes have answered", &world);
    world.report_from_all_nodes();
    measure_phase("one live, all nodes have answered", &world);

    report.check(
        &label("`plan` in its slowest phase"),
        slowest,
        "ms",
        scale_target(PLAN_MS, nodes),
    );
    report.check(
        &label("`node_spec`"),
        median(&spec_times) * 1000.0 / nodes as f64,
        "µs",
        Target::AtMost(SPEC_US),
    );
}

/// Prints and returns the median milliseconds of `plan`.
fn measure_plan(phase: &str, world: &World, rounds: usize) -> f64 {
    let times = time_calls(rounds, || {
        drop(black_box(kctl_rollout::plan(
            &world.state,
            &world.fleet,
            world.now,
        )));
    });
    println!("  plan, {phase:<52} {:10.3} ms", median(&times));
    median(&times)
}

/// Calls `work` repeatedly and returns the milliseconds of each call.
fn time_calls(rounds: usize, mut work: impl FnMut()) -> Vec<f64> {
    let mut times = Vec::with_capacity(rounds);
    for _ in 0..rounds {
        let start = Instant::now();
        work();
        times.push(millis(start.elapsed()));
    }
    times
}

/// Builds the same state in a real member, to measure the product's own snapshots. Returns their
/// median milliseconds.
fn measure_snapshot(world: &World, rounds: usize) -> f64 {
    let temp = harness::create_temp_dir("kctl-bench-plan-");
    let times = harness::runtime().block_on(async {
        // A single member never dials its own address.
        let members = [(
            1,
            MemberAddress {
                raft: "http://127.0.0.1:1".into(),
                ..MemberAddress::default()
            },
        )];
        let mut config = ConsensusConfig::new(1, temp.path().join("m"), members.into());
        // Only the measured snapshots are written.
        config.snapshot_every = u64::MAX;
        let (consensus, _raft_service) =
            Consensus::open(config, &Sled, dialer(Arc::new(Tcp), false))
                .await
                .unwrap();
        let mut leadership = consensus.watch_leadership();
        leadership.wait_for(|state| state.is_leader).await.unwrap();
        for commands in world::commands(world.nodes()) {
            for outcome in consensus.propose(commands).await.unwrap() {
                outcome.unwrap();
            }
        }

        let mut times = Vec::new();
        for round in 0..rounds {
            // Without a new entry there would be no new snapshot.
            consensus
                .propose(vec![world::register_release(PLUGINS + 1 + round)])
                .await
                .unwrap();
            let start = Instant::now();
            consensus.write_snapshot().await.unwrap();
            times.push(millis(start.elapsed()));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        consensus.shutdown().await;
        times
    });
    median(&times)
}
