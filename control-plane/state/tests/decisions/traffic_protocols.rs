//! Tests what the summary of an install claims about stream connections and gRPC calls.

use kctl_protocol::codes::Code;
use kctl_protocol::routes::{RouteLabel, RouteProtocol};
use kctl_protocol::traffic::BlindSpots;
use kctl_rollout::traffic::summary;
use kctl_state::state::operation::{Policy, TrafficCheck};

use crate::traffic::{complete_watch, successes};
use crate::world::{Route, World};

/// Installs a plugin with one route, on a busy node with a stream proxy and Kong's default logs.
fn install(protocol: RouteProtocol, before: &[u16], after: &[u16]) -> World {
    let route = Route {
        label: RouteLabel {
            name: "orders".into(),
            protocol,
            is_certain: true,
            ..RouteLabel::default()
        },
        without_plugin: before.into(),
        with_plugin: after.into(),
    };
    let spots = BlindSpots {
        grpc_statuses: Some("no variable".into()),
        open_connections: Some("logged at the end".into()),
        ..BlindSpots::default()
    };
    let mut world = World::new(1, 1);
    world.policy = Policy {
        traffic: TrafficCheck::Enforce,
        ..Policy::default()
    };
    world.set_watch(0, complete_watch());
    world.set_answers(0, successes(100), successes(100));
    world.set_routes(0, &[route]);
    world.set_blind_spots(0, spots);
    world.serve_clients(60);
    world.install("1.0.0");
    world.finish();
    world
}

#[test]
fn refused_connections_stop_a_release_beside_much_http_traffic() {
    let world = install(RouteProtocol::Stream, &[200], &[403]);
    assert_eq!(world.error().code, Code::REJECTIONS_ROSE);
}

#[test]
fn only_a_measured_outcome_is_served_as_before() {
    for (protocol, statuses, claim) in [
        (
            RouteProtocol::Http,
            &[200][..],
            "requests on its route, served as before",
        ),
        (
            RouteProtocol::Stream,
            &[200],
            "connections on its route, served as before",
        ),
        (
            RouteProtocol::Stream,
            &[],
            "outcome of stream connections not measured",
        ),
        (
            RouteProtocol::Grpc,
            &[200],
            "outcome of gRPC calls not measured",
        ),
    ] {
        let world = install(protocol, statuses, statuses);
        let checked = summary::latest(world.operation());
        assert!(checked.contains(claim), "{checked}");
        for words in ["as before", "outcome of", "no request ran", "--probe"] {
            assert_eq!(checked.contains(words), claim.contains(words), "{checked}");
        }
    }
}
