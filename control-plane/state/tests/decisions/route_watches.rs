//! Which nodes report which routes during a change.

use std::collections::BTreeSet;

use kctl_protocol::name::NodeId;
use kctl_protocol::routes::{RouteScope, RouteSelector};
use kctl_rollout::route_watches::{MAX_SCOPES, list_changes};
use kctl_state::state::operation::TrafficCheck;

use crate::world::{World, node};

fn find_selector(world: &World, node: &NodeId) -> Option<RouteSelector> {
    Some(
        list_changes(&world.state, &world.fleet, node)
            .pop()?
            .build_selector(),
    )
}

fn start_removal() -> World {
    let mut world = World::new(1, 3);
    world.install("1.0.0");
    world.finish();
    world.policy.traffic = TrafficCheck::Enforce;
    world.remove();
    world.run_until("an applier", |world| world.operation().applier.is_some());
    world
}

fn record_entity(world: &mut World, place: &str) {
    let operation = world.state.operations.get_mut(&world.current).unwrap();
    operation.entities.insert(place.into(), place.into());
}

fn scope(route: Option<&str>, service: Option<&str>, is_partial: bool) -> RouteScope {
    RouteScope {
        route: route.map(Into::into),
        service: service.map(Into::into),
        is_partial,
    }
}

#[test]
fn all_nodes_watch_a_checked_release_from_its_first_dispatch_until_it_ends() {
    for (check, plugin) in [
        (TrafficCheck::Enforce, Some("golden")),
        (TrafficCheck::Off, None),
    ] {
        let mut world = World::new(1, 3);
        world.policy.traffic = check;
        world.install("1.0.0");
        world.run_until("the first dispatch", |world| {
            world.operation().steps[0]
                .nodes
                .values()
                .all(|entry| entry.grant.is_some())
        });
        for node in world.nodes() {
            let selector = find_selector(&world, &node).unwrap_or_default();
            assert_eq!(selector.plugin.as_deref(), plugin);
        }
        world.finish();
        assert_eq!(find_selector(&world, &node(0)), None);
    }
}

#[test]
fn a_removal_watches_a_bounded_set_of_the_scopes_that_it_deletes() {
    let mut world = start_removal();
    let read_version =
        |world: &World| list_changes(&world.state, &world.fleet, &node(0))[0].version();
    let first_version = read_version(&world);
    for place in [
        "global",
        "service service=s",
        "route+consumer route=r,consumer=c",
    ] {
        record_entity(&mut world, place);
    }
    assert_ne!(read_version(&world), first_version);
    assert_eq!(
        find_selector(&world, &node(0)).unwrap().scopes,
        BTreeSet::from([
            scope(None, None, false),
            scope(None, Some("s"), false),
            scope(Some("r"), None, true)
        ])
    );

    for number in 0..MAX_SCOPES {
        record_entity(&mut world, &format!("route route=r{number}"));
    }
    assert_eq!(
        find_selector(&world, &node(0)).unwrap().scopes,
        BTreeSet::from([scope(None, None, true)])
    );
}

#[test]
fn another_group_watches_a_removal_only_in_the_same_hybrid_cluster() {
    let mut world = start_removal();
    for report in world.fleet.reports.values_mut() {
        report.status.kong.cluster = "ours".into();
    }
    world.join_another_group();
    let outsider = NodeId::parse("outsider").unwrap();
    for cluster in ["", "theirs", "ours"] {
        let report = world.fleet.reports.entry(outsider.clone()).or_default();
        report.status.kong.cluster = cluster.into();
        assert_eq!(
            find_selector(&world, &outsider).is_some(),
            cluster == "ours"
        );
    }
}
