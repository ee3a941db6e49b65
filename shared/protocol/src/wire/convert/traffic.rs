//! Converts probes (test requests that a user gives) and traffic reports to protobuf and back.
//!
//! In `message!`, the first list has the fields that struct and message share. `to_wire` fills the
//! message's other fields, and `from_wire` the struct's.
//!
//! A map travels as a list of messages. `entry!` names the field of such a message that is the key,
//! and then the field that is the value. With `..`, all other fields together are the value.

use super::bad_message;
use super::wire::{Entry, Wire, entry, message};
use crate::fault::Fault;
use crate::name::PluginName;
use crate::probe::Probe;
use crate::proto::{agent as pb, v1};
use crate::time::Timestamp;
use crate::timeline::{Counts, MAX_SLICES, Slice, Timeline};
use crate::traffic::{BlindSpots, LuaError, TrafficReport, Watch};

impl TryFrom<&v1::Probe> for Probe {
    type Error = Fault;

    fn try_from(proto: &v1::Probe) -> Result<Self, Fault> {
        Self::parse(&proto.request, &proto.host, &proto.headers, proto.status)
    }
}

impl Wire<pb::Probe> for Probe {
    fn to_wire(&self) -> pb::Probe {
        pb::Probe {
            method: self.method.clone(),
            path: self.path.clone(),
            headers: self
                .headers
                .iter()
                .cloned()
                .map(|(name, value)| pb::Header { name, value })
                .collect(),
            status: self.status.map(Into::into),
        }
    }

    fn from_wire(proto: pb::Probe) -> Result<Self, Fault> {
        // `parse` validates only method and status here; path and headers are copied below.
        let no_host = "";
        let no_headers: &[String] = &[];
        let probe = Self::parse(
            &format!("{} /", proto.method),
            no_host,
            no_headers,
            proto.status.unwrap_or_default(),
        )?;
        if !proto.path.starts_with('/') {
            return Err(bad_message("probe", "its path does not begin with /"));
        }
        Ok(Self {
            path: proto.path,
            headers: proto
                .headers
                .into_iter()
                .map(|h| (h.name, h.value))
                .collect(),
            ..probe
        })
    }
}

entry!(WatchTask { plugin: PluginName, probes: Vec<Probe> });

message! {
    TrafficReport {
        busy, interrupts, unreadable, errors, watches, logged, last_crash, config_delay_ms, routes,
        blind_spots, are_statuses_delayed, watches_later, log_fault,
    }
    to_wire(report) {
        until_ms: report.timeline.until.0,
        slices: report.timeline.slices.to_wire(),
        complete_since_ms: report.complete_since.0,
    }
    from_wire(proto) {
        complete_since: Timestamp(proto.complete_since_ms),
        timeline: Timeline {
            until: Timestamp(proto.until_ms),
            slices: Wire::from_wire(newest_slices(&proto.slices))?,
        },
    }
}

message!(BlindSpots {
    statuses,
    grpc_statuses,
    connection_statuses,
    open_connections,
    paths,
    hosts,
    times
});

/// Bounds the length of a timeline, however many slices of time the agent sent. They come oldest
/// first.
fn newest_slices(slices: &[pb::Slice]) -> Vec<pb::Slice> {
    slices[slices.len().saturating_sub(MAX_SLICES)..].to_vec()
}

message! {
    Watch { grant, configured, watched_ms, requests, errors, probes_passed, probe_failure }
    // The name is the key of a map of watches; the `entry!` below fills it in.
    to_wire(watch) { plugin: String::new() }
    from_wire(proto) {}
}

entry!(Watch {
    plugin: PluginName,
    ..
});

message! {
    Slice { least_in_flight, memory, is_reload, has_old_workers }
    to_wire(slice) {
        ms: slice.counts.ms,
        requests: slice.counts.requests,
        successes: slice.counts.successes,
        client_errors: slice.counts.client_errors,
        server_errors: slice.counts.server_errors,
        upstream_errors: slice.counts.upstream_errors,
        lua_errors: slice.counts.lua_errors,
        crashes: slice.counts.crashes,
        readings: slice.counts.readings,
        in_flight: slice.counts.in_flight,
        waited_ms: slice.counts.waited_ms,
        outage_ms: slice.counts.outage_ms,
    }
    from_wire(proto) {
        counts: Counts {
            ms: proto.ms,
            requests: proto.requests,
            successes: proto.successes,
            client_errors: proto.client_errors,
            server_errors: proto.server_errors,
            upstream_errors: proto.upstream_errors,
            lua_errors: proto.lua_errors,
            crashes: proto.crashes,
            readings: proto.readings,
            in_flight: proto.in_flight,
            waited_ms: proto.waited_ms,
            outage_ms: proto.outage_ms,
        },
    }
}

message! {
    LuaError { plugin, release, file, line, words, pattern, count, is_exit }
    to_wire(error) {
        first_ms: error.ongoing.map(|(first, _)| first.0),
        latest_ms: error.ongoing.map(|(_, latest)| latest.0),
        paused_ms: error.paused_at.map(|at| at.0),
        earlier_ms: error.earlier.map(|at| at.0),
    }
    from_wire(proto) {
        ongoing: proto.first_ms.map(Timestamp).zip(proto.latest_ms.map(Timestamp)),
        paused_at: proto.paused_ms.map(Timestamp),
        earlier: proto.earlier_ms.map(Timestamp),
    }
}
