//! Runs `apply`, `node_spec` and `plan` together against a small world of model agents, one run for
//! each seed.
//!
//! The invariants must hold during chaos. Once faults stop, every operation must end, and `plan`
//! must have nothing left to propose. A failure prints its seed:
//! `CORE_SEED=<n> cargo test -p kctl-state --test decisions` replays only that run.
//!
//! `world`, `admission`, `people` and `pods` are fixtures; read the top of `decisions/world.rs` first.
//! This file tests the plain course of installs and removals, and each other module one topic.
//!
//! `World::new(seed, nodes)` makes the group, and `run(n)` lets `n` rounds of 250 ms pass. `finish`
//! ends all faults and runs the operation to its end. A *broken* node loads no new release, and a
//! *frozen* one neither acts nor reports. An *entity* is one of the plugin's configurations in
//! Kong; a removal deletes them in its *detach* step.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

#[path = "decisions/admission.rs"]
mod admission;
#[path = "decisions/batch.rs"]
mod batch;
#[path = "decisions/batch_times.rs"]
mod batch_times;
#[path = "decisions/catalogue.rs"]
mod catalogue;
#[path = "decisions/changes.rs"]
mod changes;
#[path = "decisions/configs.rs"]
mod configs;
#[path = "decisions/database.rs"]
mod database;
#[path = "decisions/details.rs"]
mod details;
#[path = "decisions/ephemeral.rs"]
mod ephemeral;
#[path = "decisions/fixes.rs"]
mod fixes;
#[path = "decisions/formats.rs"]
mod formats;
#[path = "decisions/later.rs"]
mod later;
#[path = "decisions/maintenance.rs"]
mod maintenance;
#[path = "decisions/max_watch.rs"]
mod max_watch;
#[path = "decisions/people.rs"]
mod people;
#[path = "decisions/pods.rs"]
mod pods;
#[path = "decisions/policy.rs"]
mod policy;
#[path = "decisions/rehearsal.rs"]
mod rehearsal;
#[path = "decisions/route_watches.rs"]
mod route_watches;
#[path = "decisions/saga.rs"]
mod saga;
#[path = "decisions/steps.rs"]
mod steps;
#[path = "decisions/traffic.rs"]
mod traffic;
#[path = "decisions/traffic_protocols.rs"]
mod traffic_protocols;
#[path = "decisions/traffic_removal.rs"]
mod traffic_removal;
#[path = "decisions/traffic_routes.rs"]
mod traffic_routes;
#[path = "decisions/traffic_views.rs"]
mod traffic_views;
#[path = "decisions/undo.rs"]
mod undo;
#[path = "decisions/verdict.rs"]
mod verdict;
#[path = "decisions/world.rs"]
mod world;

use std::collections::BTreeMap;

use crate::world::assertions::{
    assert_files_everywhere, assert_method_everywhere, assert_plugin_gone,
    assert_running_everywhere,
};
use kctl_protocol::codes::Code;
use kctl_protocol::method::Method;
use kctl_rollout::fleet::SUSPECT_MS;
use kctl_state::state::operation::{OperationKind, Phase, StepKind};
use world::{Fault, World, module_conflict, node};

/// The seeds of a randomized test: all of them, or only `CORE_SEED`.
fn seeds() -> Vec<u64> {
    match std::env::var("CORE_SEED") {
        Ok(seed) => vec![seed.parse().expect("CORE_SEED is a number")],
        Err(_) => (0..400).collect(),
    }
}

#[test]
fn operations_end_after_chaos() {
    let mut fault_counts = BTreeMap::<Fault, usize>::new();
    for seed in seeds() {
        // Three to seven nodes.
        let mut world = World::new(seed, 3 + (seed % 5) as usize);
        world.install("1.0.0");
        world.run_chaos(300);
        world.finish();
        assert!(
            world.phase().has_ended(),
            "seed {seed}: {:#?}",
            world.operation()
        );

        if world.phase() == Phase::Succeeded {
            world.create_entity();
            world.remove();
            world.run_chaos(300);
            world.finish();
            assert_eq!(
                world.phase(),
                Phase::Succeeded,
                "seed {seed}: {:#?}",
                world.operation()
            );
            assert_eq!(world.operation().kind, OperationKind::Remove);
        }
        assert_plugin_gone(&world);
        for fault in &world.injected_faults {
            *fault_counts.entry(*fault).or_default() += 1;
        }
    }

    // The test proves little unless every kind of fault was frequent.
    if std::env::var("CORE_SEED").is_err() {
        for fault in Fault::ALL {
            let count = fault_counts.get(&fault).copied().unwrap_or_default();
            assert!(count > 50, "{fault:?} occurred only {count} times");
        }
    }
}

#[test]
fn a_failing_node_rolls_the_install_back() {
    let mut world = World::new(7, 5);
    world.break_node(3);
    world.install("1.0.0");
    world.finish_despite_faults();
    assert_eq!(world.phase(), Phase::Failed);
    assert_eq!(world.error().code.as_str(), "BROKEN");
    assert_plugin_gone(&world);
}

#[test]
fn a_failed_upgrade_restores_the_former_release() {
    let mut world = World::new(11, 4);
    world.install("1.0.0");
    world.finish();
    world.break_node(2);
    world.install("2.0.0");
    world.finish_despite_faults();
    assert_eq!(world.phase(), Phase::Failed);
    assert_running_everywhere(&world, "1.0.0");
}

#[test]
fn a_removal_waits_for_an_unreachable_node_and_names_it() {
    let mut world = World::new(3, 4);
    world.install("1.0.0");
    world.finish();
    world.create_entity();

    world.freeze(2);
    world.remove();
    world.run(400);
    assert_eq!(world.phase(), Phase::Progressing);
    let waiting = world.waiting();
    for wait in waiting {
        assert_eq!(wait.node, Some(node(2)), "{waiting:?}");
    }
    assert!(
        waiting
            .iter()
            .any(|wait| wait.reason == Code::AGENT_UNREACHABLE),
        "{waiting:?}"
    );
    assert_files_everywhere(&world);

    world.thaw(2);
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_plugin_gone(&world);
}

#[test]
fn a_new_leader_names_a_node_as_unreachable_only_after_a_while() {
    let mut world = World::new(3, 2);
    world.install("1.0.0");
    world.finish();
    world.freeze(1);
    world.remove();
    world.run_until("waiting", |world| world.is_waiting_for("AGENT_UNREACHABLE"));

    world.fleet.reports.clear();
    world.fleet.leader_since = world.now;
    world.run(1);
    assert!(world.is_waiting_for("IN_PROGRESS"));
    world.run_until("waiting", |world| world.is_waiting_for("AGENT_UNREACHABLE"));
    assert_eq!(world.now.since(world.fleet.leader_since), SUSPECT_MS);
}

#[test]
fn a_re_created_entity_is_deleted_before_files_are() {
    let mut world = World::new(5, 6);
    world.install("1.0.0");
    world.finish();
    world.create_entity();

    // A person configures the plugin again after the removal has deleted its first entity.
    world.remove();
    world.run_until_first_wave_disabled();
    world.create_entity();
    world.finish();

    assert_eq!(world.phase(), Phase::Succeeded);
    let detaches = world.operation().steps_of(StepKind::Detach).count();
    assert!(detaches >= 2, "{:#?}", world.operation());
    assert_plugin_gone(&world);
}

#[test]
fn a_node_that_joins_takes_part_in_the_running_operation() {
    let mut world = World::new(9, 3);
    world.install("1.0.0");
    world.run(20);
    world.join();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_running_everywhere(&world, "1.0.0");

    world.remove();
    world.run(5);
    world.join();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_plugin_gone(&world);
}

fn luarocks(tree: Option<&str>) -> Method {
    Method::Luarocks {
        tree: tree.map(str::to_owned),
        make: false,
    }
}

#[test]
fn each_release_keeps_its_placement_method() {
    let shared = luarocks(Some("/usr/local"));
    let mut world = World::new(21, 4);
    world.method = shared.clone();
    world.install("1.0.0");
    world.finish();
    assert_method_everywhere(&world, &shared);

    // A failed upgrade by another method goes back to the former one.
    world.break_node(1);
    world.method = Method::Store;
    world.install("2.0.0");
    world.finish_despite_faults();
    assert_eq!(world.phase(), Phase::Failed);
    assert_running_everywhere(&world, "1.0.0");
    assert_method_everywhere(&world, &shared);

    // This repairs the broken node.
    world.finish();

    // A successful upgrade leaves nothing of the former method.
    world.method = Method::Path { dir: None };
    world.install("3.0.0");
    world.finish();
    assert_method_everywhere(&world, &Method::Path { dir: None });
    world.remove();
    assert_eq!(world.operation().method, Method::Path { dir: None });
    world.finish();
    assert_plugin_gone(&world);
}

#[test]
fn the_same_release_can_change_its_method() {
    for seed in 0..20 {
        let mut world = World::new(seed, 3);
        world.install("1.0.0");
        world.finish();
        world.method = luarocks(None);
        world.install("1.0.0");
        assert_eq!(world.operation().kind, OperationKind::Upgrade);
        world.run_chaos(100);
        world.finish();
        let wanted = if world.phase() == Phase::Succeeded {
            luarocks(None)
        } else {
            Method::Store
        };
        assert_method_everywhere(&world, &wanted);
    }
}

#[test]
fn two_plugins_of_a_group_cannot_bring_different_versions_of_a_module() {
    let mut world = World::new(1, 2);
    world.install("1.0.0");
    world.finish();

    // The installed plugin is `golden`. A second plugin, `other`, brings each of these modules.
    let state = world.state_with_module("resty/foo.lua", "a");
    for (module, content, is_conflict) in [
        ("resty/foo.lua", "a", false),
        ("resty/foo.lua", "b", true),
        ("resty/bar.lua", "b", false),
        ("kong/plugins/golden/more.lua", "b", true),
        ("kong/plugins/golden-more/more.lua", "b", false),
    ] {
        let code = module_conflict(&state, "other", module, content);
        assert_eq!(
            code.as_deref(),
            is_conflict.then_some("MODULE_CONFLICT"),
            "{module} {content}"
        );
    }
    // The plugin's own former release does not conflict, because it is replaced.
    assert_eq!(
        module_conflict(&state, "golden", "resty/foo.lua", "b"),
        None
    );
}

#[test]
fn a_node_that_joins_while_a_removal_detaches_again_takes_part_in_it() {
    let mut world = World::new(23, 4);
    world.install("1.0.0");
    world.run(200);
    world.remove();
    world.run_until_first_wave_disabled();
    world.restart_removal_while_a_node_joins();
    world.finish();
    assert_eq!(world.phase(), Phase::Succeeded);
    assert_plugin_gone(&world);
}
