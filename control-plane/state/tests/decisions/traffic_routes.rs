//! Tests how an install acts on the traffic of the plugin's routes, and what its summary claims.
//! The nodes' totals show nothing but successes. `traffic.rs` explains the fixtures.

use kctl_protocol::codes::Code;
use kctl_protocol::routes::RouteLabel;
use kctl_rollout::traffic::summary;
use kctl_state::state::operation::{Accepted, Phase, Policy, StepKind, TrafficCheck};

use crate::traffic::{complete_watch, successes};
use crate::world::{Route, World};

const NODES: usize = 3;

pub fn route(name: &str, without_plugin: &[u16], with_plugin: &[u16]) -> Route {
    Route {
        label: RouteLabel {
            name: name.into(),
            is_certain: true,
            ..RouteLabel::default()
        },
        without_plugin: without_plugin.into(),
        with_plugin: with_plugin.into(),
    }
}

fn idle_route() -> Route {
    route("idle", &[], &[])
}

/// Runs an install to its end. `routes_on` gives the routes of each node.
fn install(accept: Option<Accepted>, routes_on: impl Fn(usize) -> Vec<Route>) -> World {
    let mut world = World::new(1, NODES);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        accept: accept.into_iter().collect(),
        ..Policy::default()
    };
    for n in 0..NODES {
        world.set_watch(n, complete_watch());
        world.set_answers(n, successes(100), successes(100));
        world.set_routes(n, &routes_on(n));
    }
    world.serve_clients(60);
    world.install("1.0.0");
    world.finish();
    world
}

#[test]
fn harm_on_one_route_stops_at_the_first_node_unless_it_is_accepted() {
    for (statuses, code, accept) in [
        ([500, 401], Code::ERRORS_ROSE, None),
        (
            [403, 401],
            Code::REJECTIONS_ROSE,
            Some(Accepted::Rejections),
        ),
        ([200, 200], Code::DENIALS_VANISHED, Some(Accepted::Open)),
    ] {
        let routes = |_| vec![route("orders", &[200, 401], &statuses), idle_route()];
        let world = install(None, routes);
        let error = world.error();
        assert_eq!(error.code, code, "{error}");
        assert!(error.message.contains("on route orders, "), "{error}");
        assert_eq!(
            world
                .operation()
                .dispatched_nodes(&[StepKind::Enable])
                .len(),
            1
        );

        let Some(option) = accept else { continue };
        assert!(error.message.ends_with(option.as_str()), "{error}");
        let world = install(accept, routes);
        assert_eq!(world.phase(), Phase::Succeeded);
        let checked = summary::latest(world.operation());
        assert!(checked.contains("on route orders, "), "{checked}");
        assert!(!checked.contains("as before"), "{checked}");
    }
}

#[test]
fn a_stray_success_does_not_roll_back_the_fix_for_denying_everybody() {
    let mut statuses = [403; 200];
    statuses[50] = 200;
    let world = install(None, |_| vec![route("orders", &statuses, &[200])]);
    assert_eq!(world.phase(), Phase::Succeeded);
}

#[test]
fn a_stray_error_before_the_change_does_not_hide_a_broken_route() {
    // One of these requests is the first node's last before its reload.
    for stray in 55..85 {
        let mut statuses = [200; 200];
        statuses[stray] = 404;
        let world = install(None, |n| {
            let before: &[u16] = if n == 0 { &statuses } else { &[200] };
            vec![route("orders", before, &[403])]
        });
        assert_eq!(world.error().code, Code::REJECTIONS_ROSE);
        let reached = world.operation().dispatched_nodes(&[StepKind::Enable]);
        assert_eq!(reached.len(), 1, "request {stray}");
    }
}

#[test]
fn a_stray_error_before_the_change_is_not_what_the_summary_compares_with() {
    for stray in 55..85 {
        let mut statuses = [200; 200];
        statuses[stray] = 500;
        let world = install(None, |n| {
            vec![if n == 0 {
                route("orders", &statuses, &[200])
            } else {
                idle_route()
            }]
        });
        let checked = summary::latest(world.operation());
        assert!(checked.contains("served as before"), "{stray}: {checked}");
    }
}

#[test]
fn a_later_wave_waits_for_routes_that_were_idle_on_the_first_node() {
    for busy_node in 0..NODES {
        let world = install(None, |n| {
            vec![if n == busy_node {
                route("orders", &[200], &[403])
            } else {
                idle_route()
            }]
        });
        assert_eq!(world.error().code, Code::REJECTIONS_ROSE);
    }
}

#[test]
fn the_summary_claims_only_what_was_seen() {
    let mut ambiguous = route("orders or shop", &[200], &[200]);
    ambiguous.label.is_certain = false;
    let mut rare_denials = [200; 35];
    rare_denials[10] = 401;
    for (first_route, claim, names_probe) in [
        (
            route("orders", &rare_denials, &[200]),
            " routes, none denied (",
            false,
        ),
        (
            route("orders", &[200], &[200]),
            " requests on 1 of its 2 routes, served as before; ",
            false,
        ),
        (
            route("orders", &[401], &[401]),
            " routes, without a success, as before; ",
            false,
        ),
        (
            route("orders", &[], &[404]),
            " with 4xx or 5xx, none before to compare with; ",
            false,
        ),
        (
            route("orders", &[403], &[200]),
            " answers were 401 or 403 since the change",
            false,
        ),
        (
            idle_route(),
            "no request ran the plugin on its 2 routes; ",
            true,
        ),
        (
            route("orders", &[200], &[]),
            "route orders had steady requests before, and no answer since; ",
            true,
        ),
        (
            idle_route(),
            "; still watching the routes for 10 minutes",
            true,
        ),
        (ambiguous, "cannot tell whether it applies to ", true),
    ] {
        let world = install(None, |_| vec![first_route.clone(), idle_route()]);
        assert_eq!(world.phase(), Phase::Succeeded, "{claim}");
        let checked = summary::latest(world.operation());
        assert!(checked.contains(claim), "{checked}");
        assert_eq!(checked.contains("--probe"), names_probe, "{checked}");
    }
}
