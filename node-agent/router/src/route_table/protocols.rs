//! Recognizes gRPC routes and stream routes, and attributes connections to stream routes.
//!
//! Traffic is counted by [`RouteKey`], which is normally the key of one route. But a log shows at
//! most the port of a connection, so all stream routes that may match a port share one key. If the
//! log shows no port, all stream routes share one key.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::routes::{RouteKey, RouteProtocol};
use serde_json::Value;

use super::RouteTable;
use super::grouping::LookalikePositions;
use super::inventory::{Identity, ParsedRoute};
use super::keys::hash;
use crate::entities::row;

#[derive(Debug, Default)]
pub(super) struct StreamKeys {
    /// For each port that a route names.
    by_port: BTreeMap<u16, RouteKey>,
    /// For a connection whose port is unknown, or not in `by_port`. `None` without stream routes.
    of_all_routes: Option<RouteKey>,
}

impl StreamKeys {
    /// Adds each key that several routes share to `shared_keys`, with their positions in `routes`.
    pub fn build(routes: &[ParsedRoute], shared_keys: &mut LookalikePositions) -> Self {
        // A single route keeps its own key. Several routes share the hash of `name`.
        let mut assign_key = |name: &str, positions: Vec<usize>| match positions[..] {
            [] => None,
            [only] => Some(routes[only].entry.key),
            _ => {
                shared_keys.insert(hash(name), positions);
                Some(hash(name))
            }
        };
        let stream_positions: Vec<usize> = (0..routes.len())
            .filter(|at| !routes[*at].entry.is_http)
            .collect();
        let ports: BTreeSet<u16> = stream_positions
            .iter()
            .flat_map(|at| routes[*at].ports.iter().flatten().copied())
            .collect();

        let mut by_port = BTreeMap::new();
        for port in ports {
            let mut positions = stream_positions.clone();
            positions.retain(|at| may_match_port(&routes[*at], port));
            if let Some(key) = assign_key(&format!("stream port {port}"), positions) {
                by_port.insert(port, key);
            }
        }
        Self {
            by_port,
            of_all_routes: assign_key("stream routes", stream_positions),
        }
    }
}

fn may_match_port(route: &ParsedRoute, port: u16) -> bool {
    route.ports.as_ref().is_none_or(|own| own.contains(&port))
}

impl RouteTable {
    /// Finds the key for a connection of the stream proxy; `None` without stream routes.
    pub fn attribute_connection(&self, port: Option<u16>) -> Option<RouteKey> {
        let keys = &self.stream_keys;
        let of_port = port.and_then(|port| keys.by_port.get(&port).copied());
        of_port.or(keys.of_all_routes)
    }

    pub fn has_grpc_routes(&self) -> bool {
        self.has_grpc_routes
    }

    /// The protocol of the routes at `positions`, which are counted together.
    pub(super) fn find_protocol(&self, positions: impl Iterator<Item = usize>) -> RouteProtocol {
        let mut protocols = positions.map(|at| self.routes[at].protocol);
        // The only mix under one key is gRPC with HTTP. It counts as gRPC, which sorts last.
        // Without gRPC routes there is no mix, so read only the first of perhaps thousands.
        let protocol = if self.has_grpc_routes {
            protocols.max()
        } else {
            protocols.next()
        };
        protocol.unwrap_or_default()
    }
}

pub(super) fn classify(route: &Value, service: Option<&Identity>) -> RouteProtocol {
    if !row::has_protocol(route, &row::HTTP_PROTOCOLS) {
        RouteProtocol::Stream
    } else if speaks_grpc(route) || service.is_some_and(|service| service.speaks_grpc) {
        // Kong also passes gRPC calls on a route for HTTP.
        RouteProtocol::Grpc
    } else {
        RouteProtocol::Http
    }
}

/// Takes a route or a service.
pub(super) fn speaks_grpc(entity: &Value) -> bool {
    let scheme = entity["url"].as_str().or(entity["protocol"].as_str());
    scheme.is_some_and(|scheme| scheme.starts_with("grpc"))
        || row::has_protocol(entity, &["grpc", "grpcs"])
}

/// The ports of a route's destinations; `None` if it may match any port.
pub(super) fn list_ports(route: &Value) -> Option<Vec<u16>> {
    let destinations = route["destinations"]
        .as_array()
        .filter(|list| !list.is_empty())?;
    destinations
        .iter()
        .map(|destination| u16::try_from(destination["port"].as_u64()?).ok())
        .collect()
}
