//! The clauses of a traffic summary about gRPC calls and stream connections whose outcome the logs
//! do not show.
//!
//! A failed gRPC call has HTTP status 200. A connection to Kong's stream proxy (TCP, TLS or UDP) is
//! logged only when it ends, so a route without lines may still have clients.

use kctl_protocol::routes::RouteProtocol;
use kctl_protocol::time::Timestamp;

use crate::traffic::changed_node::ChangedNode;
use crate::traffic::verdict::routes::NodeRoutes;

/// What the nodes could not measure on the routes of a change. Each text is the cause, as the first
/// node with that gap reports it.
#[derive(Default)]
pub(super) struct ProtocolGaps<'a> {
    pub stream_route_count: u32,
    has_ended_connections: bool,
    /// Why connections that are still open are not seen.
    open_connections: Option<&'a str>,
    /// Why the statuses of stream connections are not seen.
    connection_statuses: Option<&'a str>,
    /// Why failed gRPC calls may count as successes.
    grpc_statuses: Option<&'a str>,
}

impl<'a> ProtocolGaps<'a> {
    /// Adds a node that has had the change since `start`, by its own clock.
    pub fn add_node(&mut self, routes: NodeRoutes<'a>, start: Timestamp) {
        let watched = routes.watched;
        let spots = &routes.report.blind_spots;
        let has_answers = |protocol: RouteProtocol| {
            watched.listed.values().any(|route| {
                route.label.protocol == protocol && route.series.since(start).answers() > 0
            })
        };
        // A report lists only a limited number of routes. The omitted ones may have had gRPC calls.
        if watched.omits_routes || has_answers(RouteProtocol::Grpc) {
            self.grpc_statuses = self.grpc_statuses.or(spots.grpc_statuses.as_deref());
        }
        if watched.stream_route_count > 0 {
            self.stream_route_count = self.stream_route_count.max(watched.stream_route_count);
            self.has_ended_connections |= has_answers(RouteProtocol::Stream);
            self.open_connections = self.open_connections.or(spots.open_connections.as_deref());
            self.connection_statuses = self
                .connection_statuses
                .or(spots.connection_statuses.as_deref());
        }
    }

    pub fn may_hide_connections(&self) -> bool {
        self.open_connections.is_some()
    }

    pub fn is_empty(&self) -> bool {
        self.describe().is_empty()
    }

    pub fn describe(&self) -> Vec<String> {
        let mut clauses = Vec::new();
        if let Some(cause) = self.grpc_statuses {
            clauses.push(format!("outcome of gRPC calls not measured ({cause})"));
        }
        if let Some(cause) = self.connection_statuses {
            clauses.push(format!(
                "outcome of stream connections not measured ({cause})"
            ));
        } else if let Some(cause) = self.open_connections
            && !self.has_ended_connections
        {
            clauses.push(format!(
                "outcome of stream connections not measured (none was logged, and {cause})"
            ));
        }
        clauses
    }
}

/// Says that the nodes have counted no request. With a stream proxy, they may still have clients.
pub(super) fn describe_silence(nodes: &[ChangedNode<'_>]) -> &'static str {
    let mut reports = nodes.iter().map(|node| node.traffic.report);
    if reports.any(|report| report.blind_spots.open_connections.is_some()) {
        "no HTTP request seen, open connections not counted"
    } else {
        "no traffic seen"
    }
}
