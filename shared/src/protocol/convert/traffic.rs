//! Probes and reports of traffic.

use super::bad;
use super::wire::{Entry, Wire, entry, message};
use crate::fault::Fault;
use crate::name::PluginName;
use crate::probe::Probe;
use crate::proto::{agent as pb, v1};
use crate::time::Timestamp;
use crate::timeline::{Counts, MAX_SLICES, Slice, Timeline};
use crate::traffic::{LuaError, TrafficReport, Watch};

impl TryFrom<&v1::Probe> for Probe {
    type Error = Fault;

    fn try_from(p: &v1::Probe) -> Result<Self, Fault> {
        Self::parse(&p.request, &p.host, &p.headers, p.status)
    }
}

impl Wire<pb::Probe> for Probe {
    fn write(&self) -> pb::Probe {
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

    fn read(p: pb::Probe) -> Result<Self, Fault> {
        let probe = Self::parse(
            &format!("{} /", p.method),
            "",
            &[],
            p.status.unwrap_or_default(),
        )?;
        if !p.path.starts_with('/') {
            return Err(bad("probe", "its path does not begin with /"));
        }
        Ok(Self {
            path: p.path,
            headers: p.headers.into_iter().map(|h| (h.name, h.value)).collect(),
            ..probe
        })
    }
}

entry!(WatchTask { plugin: PluginName, probes: Vec<Probe> });

message! {
    TrafficReport { busy, interrupts, unreadable, errors, watches, logged, last_crash, config_delay_ms }
    write(r) { until_ms: r.timeline.until.0, slices: r.timeline.slices.write() }
    read(m) {
        timeline: Timeline {
            until: Timestamp(m.until_ms),
            slices: Wire::read(m.slices[m.slices.len().saturating_sub(MAX_SLICES)..].to_vec())?,
        },
    }
}

message! {
    Watch { grant, configured, watched_ms, requests, errors, probes_passed, probe_failure }
    write(w) { plugin: String::new() }
    read(m) {}
}

entry!(Watch {
    plugin: PluginName,
    ..
});

message! {
    Slice { least_in_flight, memory, is_reload, has_old_workers }
    write(s) {
        ms: s.counts.ms,
        requests: s.counts.requests,
        successes: s.counts.successes,
        client_errors: s.counts.client_errors,
        server_errors: s.counts.server_errors,
        upstream_errors: s.counts.upstream_errors,
        lua_errors: s.counts.lua_errors,
        crashes: s.counts.crashes,
        readings: s.counts.readings,
        in_flight: s.counts.in_flight,
        waited_ms: s.counts.waited_ms,
        outage_ms: s.counts.outage_ms,
    }
    read(m) {
        counts: Counts {
            ms: m.ms,
            requests: m.requests,
            successes: m.successes,
            client_errors: m.client_errors,
            server_errors: m.server_errors,
            upstream_errors: m.upstream_errors,
            lua_errors: m.lua_errors,
            crashes: m.crashes,
            readings: m.readings,
            in_flight: m.in_flight,
            waited_ms: m.waited_ms,
            outage_ms: m.outage_ms,
        },
    }
}

message! {
    LuaError { plugin, release, file, line, words, pattern, count, is_exit }
    write(e) {
        first_ms: e.ongoing.map(|(first, _)| first.0),
        latest_ms: e.ongoing.map(|(_, latest)| latest.0),
        earlier_ms: e.earlier.map(|at| at.0),
    }
    read(m) {
        ongoing: m.first_ms.map(Timestamp).zip(m.latest_ms.map(Timestamp)),
        earlier: m.earlier_ms.map(Timestamp),
    }
}
