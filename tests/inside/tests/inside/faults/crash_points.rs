//! Stops the agent at every named point of every durable step: by a kill, a disk error or a power
//! cut.
//!
//! A *durable step* is a change that the agent makes on disk, such as `conf.write`. A *point* is a
//! place within a step at which a test can inject a fault, such as `conf.write.renamed`.
//!
//! One plugin is installed, upgraded, disabled and deleted. A round without faults records the
//! points of each change and its final state. Then a fault hits every point of each change: the
//! test checks the node, and an agent without a fault must reach the same final state.
//!
//! To save time, each kind of fault gets a share of the points, so that every point meets a kill or
//! a disk error. `KCTL_TEST_ALL_POINTS=1` tries every fault at every point, and
//! `KCTL_TEST_POINT=upgrade:conf.write.renamed` tests only that point.

mod machine;

use std::collections::BTreeSet;

use kctl_host::durable::{RARE_STEPS, STEPS};

use crate::fixtures::agent;
use machine::{Change, Machine, NodeState};

/// The process in which the other tests run the agent. It does nothing when it is run as a test.
#[test]
fn child() {
    agent::run_if_asked();
}

#[test]
fn the_agent_recovers_from_a_kill_at_any_point() {
    inject_at_points("kill", Shard { index: 0, count: 2 });
}

#[test]
fn the_agent_recovers_from_a_disk_error_at_any_point() {
    inject_at_points("error", Shard { index: 1, count: 2 });
}

/// A power cut takes longest, because Kong has to start again after it.
#[test]
fn the_agent_recovers_from_a_power_cut_at_any_point() {
    inject_at_points("power", Shard { index: 0, count: 4 });
}

/// One of `count` equal shares of the crash points.
/// It has every `count`th point of a change, beginning with the one at `index`.
struct Shard {
    index: usize,
    count: usize,
}

impl Shard {
    const ALL: Self = Self { index: 0, count: 1 };
}

/// What a change did without a fault.
struct Recording {
    change: Change,
    points: Vec<String>,
    final_state: NodeState,
}

/// Injects `fault` (`kill`, `error` or `power`) at each point of the shard.
fn inject_at_points(fault: &str, shard: Shard) {
    let mut machine = Machine::new();

    // Record a round without faults.
    let mut recordings = Change::ALL.map(|change| Recording {
        change,
        points: machine.apply(change),
        final_state: machine.state(),
    });

    // Select the points to test.
    let only_point = std::env::var("KCTL_TEST_POINT").ok();
    let wants_all_points = std::env::var_os("KCTL_TEST_ALL_POINTS").is_some();
    let shard = if wants_all_points || only_point.is_some() {
        Shard::ALL
    } else {
        shard
    };
    if only_point.is_none() {
        assert_points_match_steps(recordings.iter().flat_map(|recording| &recording.points));
    }
    for Recording { change, points, .. } in &mut recordings {
        if let Some(only_point) = &only_point {
            points.retain(|point| *only_point == format!("{change:?}:{point}").to_lowercase());
        }
        *points = points
            .drain(..)
            .skip(shard.index)
            .step_by(shard.count)
            .collect();
    }

    // Each change starts from the result of the one before. So every round makes all four, also
    // those that have no points left.
    let rounds = recordings.iter().map(|r| r.points.len()).max().unwrap_or(0);
    for round in 0..rounds {
        for Recording {
            change,
            points,
            final_state,
        } in &recordings
        {
            match points.get(round) {
                Some(point) => machine.apply_with_fault(*change, point, fault, final_state),
                None => {
                    machine.apply(*change);
                }
            }
        }
    }
}

/// Checks that every durable step has a name in `STEPS`, and that every name there is used.
fn assert_points_match_steps<'a>(reached_points: impl Iterator<Item = &'a String>) {
    let reached_points: BTreeSet<&str> = reached_points.map(String::as_str).collect();
    let declared_points: BTreeSet<String> = STEPS
        .iter()
        .flat_map(|(step, points)| points.iter().map(move |point| format!("{step}.{point}")))
        .collect();
    let unknown: Vec<_> = reached_points
        .iter()
        .filter(|point| {
            !declared_points.contains(**point)
                && !RARE_STEPS.iter().any(|step| point.starts_with(step))
        })
        .collect();
    let unreached: Vec<_> = declared_points
        .iter()
        .filter(|point| !reached_points.contains(point.as_str()))
        .collect();
    assert!(unknown.is_empty(), "not in STEPS: {unknown:?}");
    assert!(unreached.is_empty(), "never reached: {unreached:?}");
}
