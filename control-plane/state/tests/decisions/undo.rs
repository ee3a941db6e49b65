//! Tests the undo of a removal, the history that it is based on, and the checks on pins and
//! downgrades.
//!
//! `World::new(seed, nodes)` makes a group of model agents. `run(n)` lets `n` rounds of 250 ms
//! pass, and `finish` ends the faults of the agents and runs the operation to its end.
//!
//! An *entity* is a configuration of the plugin in Kong. A removal saves and deletes the entities,
//! and its undo re-creates (*attaches*) them.

use kctl_protocol::rehearsal::RehearsalReport;
use kctl_state::state::history::KEPT_REVISIONS;
use kctl_state::state::operation::{OperationKind, Phase};

use crate::people::ActionCounts;
use crate::people::{abort, run_chaos_with_interventions};
use crate::world::World;
use crate::world::assertions::{
    assert_converged, assert_entities_restored, assert_plugin_gone, assert_running_everywhere,
};

/// Every world of [`world_after_removal`] has at least this many nodes.
const MIN_NODES: usize = 3;
const CHAOS_ROUNDS: usize = 150;

/// A world from which the plugin was removed, together with its two entities.
fn world_after_removal(seed: u64) -> World {
    let mut world = World::new(seed, MIN_NODES + (seed % 4) as usize);
    world.install("1.0.0");
    world.finish();
    world.create_entity();
    world.create_entity();
    world.remove();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded, "seed {seed}");
    assert_plugin_gone(&world);
    world
}

#[test]
fn undoing_a_removal_restores_the_plugin_and_then_its_entities() {
    let mut final_phases = std::collections::BTreeMap::<&str, usize>::new();
    for seed in 0..60 {
        let mut world = world_after_removal(seed);
        // One artifact holds the copies of both entities.
        assert_eq!(world.state.saved_entities().len(), 1);
        world.undo();
        run_chaos_with_interventions(
            &mut world,
            CHAOS_ROUNDS,
            MIN_NODES,
            &mut ActionCounts::new(),
        );
        world.finish();
        *final_phases.entry(world.phase().as_str()).or_default() += 1;
        match world.phase() {
            Phase::Succeeded => {
                assert_converged(&world, "1.0.0");
                assert_entities_restored(&world);
                // The install, the removal and the undo.
                assert_eq!(world.history().len(), 3);
                assert!(
                    world
                        .history()
                        .iter()
                        .all(|revision| revision.entities.is_empty()),
                    "no entities are left to re-create"
                );
            }
            // Aborted, or a node failed, before anything was re-created: the undo can be tried
            // again.
            _ => {
                assert_plugin_gone(&world);
                assert_eq!(world.history().last().unwrap().entities.len(), 2);
            }
        }
    }
    // Enough undos must survive the chaos, or the test would check only their failure.
    assert!(final_phases["Succeeded"] > 20, "{final_phases:?}");
}

#[test]
fn an_undo_cannot_be_aborted_once_it_re_creates_entities() {
    let mut world = world_after_removal(3);
    world.undo();
    world.run_until("attaching", |world| {
        world.operation().has_begun_to_recreate_entities()
    });
    assert_eq!(abort(&mut world).unwrap_err(), "ATTACHING");

    // A node that joins now gets the plugin too.
    world.join();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_entities_restored(&world);
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn an_undo_with_other_entities_than_the_removal_deleted_is_rejected() {
    let mut world = world_after_removal(4);
    assert_eq!(world.try_undo_with_wrong_entities(), "SUPERSEDED");
}

#[test]
fn history_is_numbered_and_bounded_and_outlives_the_plugin() {
    let mut world = World::new(1, 2);
    for n in 0..KEPT_REVISIONS + 3 {
        world.install(&format!("1.0.{n}"));
        world.finish();
    }
    world.remove();
    world.finish();

    // With the removal, there were four revisions too many.
    let history = world.history();
    assert_eq!(history.len(), KEPT_REVISIONS);
    let numbers: Vec<_> = history
        .iter()
        .map(|revision| revision.number as usize)
        .collect();
    assert_eq!(numbers, (5..=KEPT_REVISIONS + 4).collect::<Vec<_>>());
    assert_eq!(history.last().unwrap().kind, OperationKind::Remove);
}

#[test]
fn only_an_installed_plugin_without_a_running_operation_can_be_pinned() {
    let mut world = World::new(2, 3);
    assert_eq!(
        world.pin(Some("1.0.0")).unwrap_err(),
        "PLUGIN_NOT_INSTALLED"
    );

    // The first install has not finished yet.
    world.install("1.0.0");
    assert_eq!(
        world.pin(Some("1.0.0")).unwrap_err(),
        "PLUGIN_NOT_INSTALLED"
    );

    world.finish();
    world.remove();
    assert_eq!(world.pin(None).unwrap_err(), "PLUGIN_BUSY");
}

#[test]
fn a_lower_version_needs_allow_downgrade() {
    let mut world = World::new(2, 3);
    world.install("1.0.0");
    world.finish();

    assert_eq!(world.install_rejection("0.9.0").unwrap(), "DOWNGRADE");
    assert_eq!(world.install_rejection("1.0.0-rc.1").unwrap(), "DOWNGRADE");
    // This helper installs with `--allow-downgrade`.
    assert_eq!(world.downgrade_rejection("0.9.0"), None);
    // `-1` is the revision of a rock, not a pre-release.
    assert_eq!(world.install_rejection("1.0.0-1"), None);
}

#[test]
fn a_pinned_plugin_keeps_its_version_until_it_is_unpinned() {
    let mut world = World::new(2, 3);
    world.install("1.0.0");
    world.finish();

    world.pin(Some("1.0.0")).unwrap();
    assert_eq!(world.install_rejection("2.0.0").unwrap(), "PLUGIN_PINNED");
    assert_eq!(world.downgrade_rejection("0.9.0").unwrap(), "PLUGIN_PINNED");

    world.pin(None).unwrap();
    assert_eq!(world.install_rejection("2.0.0"), None);
}

#[test]
fn a_repeated_undo_leaves_a_later_dry_run_alone_even_with_an_upper_case_id() {
    let mut world = world_after_removal(1);
    let mut undo = world.request().undo();
    undo.request_id.make_ascii_uppercase();
    world.start_operation(kctl_admission::undo(world.sources(), &undo));
    world.finish();

    world.rehearse_with(&RehearsalReport::default());
    world.policy.rehearsal_only = true;
    world.install("2.0.0");

    let obstacle = kctl_admission::obstacle_to_undo(world.sources(), &undo).unwrap();
    assert!(obstacle.is_none(), "{obstacle:?}");
}
