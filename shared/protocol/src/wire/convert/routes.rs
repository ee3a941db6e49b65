//! Converts the traffic of routes to protobuf and back. Reading cuts the lists of routes and their
//! time series to the length that an agent may send.
//!
//! In `message!`, the first list has the fields that struct and message share. `to_wire` fills the
//! message's other fields, and `from_wire` the struct's. `entry!` makes the message an entry of a
//! map, and fills in its key, which `to_wire` leaves empty. See [`super::wire`].

use super::wire::{Entry, Wire, entry, message};
use crate::fault::Fault;
use crate::proto::agent as pb;
use crate::routes::{
    LaterReport, MAX_LISTED_ROUTES, MAX_LISTED_TRAILS, MAX_SPANS, RouteCounts, RouteKey,
    RouteLabel, RouteReport, RouteScope, RouteSelector, RouteTraffic, RouteTrail, RouteWatches,
    Span, SpanSeries, WatchedRoutes,
};
use crate::time::Timestamp;

impl From<&RouteWatches> for pb::WatchRoutes {
    fn from(watches: &RouteWatches) -> Self {
        Self {
            watches: watches.to_wire(),
        }
    }
}

impl TryFrom<pb::WatchRoutes> for RouteWatches {
    type Error = Fault;

    fn try_from(message: pb::WatchRoutes) -> Result<Self, Fault> {
        Self::from_wire(message.watches)
    }
}

message! {
    RouteSelector { plugin, scopes, later_ms }
    to_wire(selector) { watch: String::new() }
    from_wire(proto) {}
}

entry!(RouteSelector { watch: String, .. });

message!(RouteScope {
    route,
    service,
    is_partial
});

message!(RouteReport {
    all,
    watches,
    later
});

// The report in the minutes after a change. It has one `RouteTrail` for each route that it lists.
message! {
    LaterReport { spared }
    to_wire(report) {
        trails: report.trails.to_wire(),
        // Protobuf has no message for bare counts, so they travel as a span without times.
        usual: Some(Span { counts: report.usual, ..Span::default() }.to_wire()),
    }
    from_wire(proto) {
        trails: Wire::from_wire(Vec::from_iter(proto.trails.into_iter().take(MAX_LISTED_TRAILS)))?,
        usual: Span::from_wire(proto.usual.unwrap_or_default())?.counts,
    }
}

message! {
    RouteTrail { series, name, watches, has_open_neighbour }
    to_wire(trail) { key: 0 }
    from_wire(proto) {}
}

entry!(RouteTrail { key: RouteKey, .. });

message! {
    WatchedRoutes { unknown, route_count, stream_route_count, total, omits_routes, omits_changes }
    to_wire(routes) {
        watch: String::new(),
        listed: routes.listed.to_wire(),
        pools: routes.pools.to_wire(),
    }
    from_wire(proto) {
        listed: Wire::from_wire(Vec::from_iter(proto.listed.into_iter().take(MAX_LISTED_ROUTES)))?,
        pools: Wire::from_wire(Vec::from_iter(proto.pools.into_iter().take(MAX_LISTED_ROUTES)))?,
    }
}

entry!(WatchedRoutes { watch: String, .. });

message!(RouteLabel {
    name,
    protocol,
    is_ambiguous,
    is_certain,
    is_pooled
});

message! {
    RouteTraffic { label, series }
    to_wire(route) { key: 0 }
    from_wire(proto) {}
}

entry!(RouteTraffic { key: RouteKey, .. });

impl Wire<Vec<pb::RouteSpan>> for SpanSeries {
    fn to_wire(&self) -> Vec<pb::RouteSpan> {
        self.spans.to_wire()
    }

    fn from_wire(mut spans: Vec<pb::RouteSpan>) -> Result<Self, Fault> {
        // Keep only the newest spans, however many the agent sent.
        spans.drain(..spans.len().saturating_sub(MAX_SPANS));
        Ok(Self {
            spans: Wire::from_wire(spans)?,
        })
    }
}

/// A span counts the responses of a stretch of time. Its end travels as a length.
impl Wire<pb::RouteSpan> for Span {
    fn to_wire(&self) -> pb::RouteSpan {
        let counts = self.counts;
        pb::RouteSpan {
            first_ms: self.first.0,
            length_ms: self.last.since(self.first),
            successes: counts.successes,
            client_errors: counts.client_errors,
            redirects: counts.redirects,
            throttled: counts.throttled,
            denials: counts.denials,
            server_errors: counts.server_errors,
            upstream_errors: counts.upstream_errors,
            timed: counts.timed,
            time_ms: counts.time_ms,
            // `slower` counts the responses that took at least 50 ms, 100 ms, and so on. So only
            // zeros follow a zero. They are left out, and `from_wire` restores them.
            slower: counts
                .slower
                .into_iter()
                .take_while(|count| *count > 0)
                .collect(),
        }
    }

    fn from_wire(proto: pb::RouteSpan) -> Result<Self, Fault> {
        let first = Timestamp(proto.first_ms);
        Ok(Self {
            first,
            last: first.plus_ms(proto.length_ms),
            counts: RouteCounts {
                successes: proto.successes,
                client_errors: proto.client_errors,
                redirects: proto.redirects,
                throttled: proto.throttled,
                denials: proto.denials,
                server_errors: proto.server_errors,
                upstream_errors: proto.upstream_errors,
                timed: proto.timed,
                time_ms: proto.time_ms,
                slower: std::array::from_fn(|index| proto.slower.get(index).copied().unwrap_or(0)),
            },
        })
    }
}
