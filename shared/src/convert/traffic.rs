//! Probes and reports of traffic.

use super::{bad, grant, name};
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

pub(super) fn write_task((plugin, probes): (&PluginName, &Vec<Probe>)) -> pb::WatchTask {
    let probe = |p: &Probe| pb::Probe {
        method: p.method.clone(),
        path: p.path.clone(),
        headers: p.headers.iter().cloned().map(|(name, value)| pb::Header { name, value }).collect(),
        status: p.status.map(Into::into),
    };
    pb::WatchTask { plugin: plugin.to_string(), probes: probes.iter().map(probe).collect() }
}

pub(super) fn read_task(task: pb::WatchTask) -> Result<(PluginName, Vec<Probe>), Fault> {
    let probe = |p: pb::Probe| {
        let probe = Probe::parse(&format!("{} /", p.method), "", &[], p.status.unwrap_or_default())?;
        if !p.path.starts_with('/') {
            return Err(bad("probe", "its path does not begin with /"));
        }
        Ok(Probe {
            path: p.path,
            headers: p.headers.into_iter().map(|h| (h.name, h.value)).collect(),
            ..probe
        })
    };
    Ok((name(&task.plugin)?, task.probes.into_iter().map(probe).collect::<Result<_, _>>()?))
}

impl From<&TrafficReport> for pb::TrafficReport {
    fn from(r: &TrafficReport) -> Self {
        let watch = |(plugin, w): (&PluginName, &Watch)| pb::Watch {
            plugin: plugin.to_string(),
            grant: Some(w.grant.into()),
            configured: w.configured,
            watched_ms: w.watched_ms,
            requests: w.requests,
            errors: w.errors.iter().map(write_error).collect(),
            probes_passed: w.probes_passed,
            probe_failure: w.probe_failure.clone(),
        };
        Self {
            busy: r.busy,
            interrupts: r.interrupts,
            unreadable: r.unreadable.clone(),
            errors: r.errors.iter().map(write_error).collect(),
            watches: r.watches.iter().map(watch).collect(),
            until_ms: r.timeline.until.0,
            slices: r.timeline.slices.iter().map(write_slice).collect(),
            logged: r.logged.iter().map(write_error).collect(),
            last_crash: r.last_crash.clone(),
            config_delay_ms: r.config_delay_ms,
        }
    }
}

impl TryFrom<pb::TrafficReport> for TrafficReport {
    type Error = Fault;

    fn try_from(r: pb::TrafficReport) -> Result<Self, Fault> {
        let watch = |w: pb::Watch| {
            let watch = Watch {
                grant: grant(w.grant),
                configured: w.configured,
                watched_ms: w.watched_ms,
                requests: w.requests,
                errors: read_errors(w.errors)?,
                probes_passed: w.probes_passed,
                probe_failure: w.probe_failure,
            };
            Ok((name(&w.plugin)?, watch))
        };
        Ok(Self {
            busy: r.busy,
            interrupts: r.interrupts,
            unreadable: r.unreadable,
            errors: read_errors(r.errors)?,
            watches: r.watches.into_iter().map(watch).collect::<Result<_, Fault>>()?,
            timeline: Timeline {
                until: Timestamp(r.until_ms),
                slices: r.slices[r.slices.len().saturating_sub(MAX_SLICES)..]
                    .iter()
                    .map(read_slice)
                    .collect(),
            },
            logged: read_errors(r.logged)?,
            last_crash: r.last_crash,
            config_delay_ms: r.config_delay_ms,
        })
    }
}

fn write_slice(s: &Slice) -> pb::Slice {
    let c = s.counts;
    pb::Slice {
        ms: c.ms,
        requests: c.requests,
        successes: c.successes,
        client_errors: c.client_errors,
        server_errors: c.server_errors,
        upstream_errors: c.upstream_errors,
        lua_errors: c.lua_errors,
        crashes: c.crashes,
        readings: c.readings,
        in_flight: c.in_flight,
        waited_ms: c.waited_ms,
        least_in_flight: s.least_in_flight,
        memory: s.memory,
        is_reload: s.is_reload,
        has_old_workers: s.has_old_workers,
    }
}

fn read_slice(s: &pb::Slice) -> Slice {
    let counts = Counts {
        ms: s.ms,
        requests: s.requests,
        successes: s.successes,
        client_errors: s.client_errors,
        server_errors: s.server_errors,
        upstream_errors: s.upstream_errors,
        lua_errors: s.lua_errors,
        crashes: s.crashes,
        readings: s.readings,
        in_flight: s.in_flight,
        waited_ms: s.waited_ms,
    };
    let pb::Slice { least_in_flight, memory, is_reload, has_old_workers, .. } = *s;
    Slice { counts, least_in_flight, memory, is_reload, has_old_workers }
}

fn write_error(e: &LuaError) -> pb::LuaError {
    pb::LuaError {
        plugin: e.plugin.clone(),
        release: e.release.map(|digest| digest.to_string()),
        file: e.file.clone(),
        line: e.line,
        words: e.words.clone(),
        pattern: e.pattern.clone(),
        count: e.count,
        first_ms: e.ongoing.map(|(first, _)| first.0),
        latest_ms: e.ongoing.map(|(_, latest)| latest.0),
        earlier_ms: e.earlier.map(|at| at.0),
    }
}

fn read_errors(errors: Vec<pb::LuaError>) -> Result<Vec<LuaError>, Fault> {
    let one = |e: pb::LuaError| {
        Ok(LuaError {
            plugin: e.plugin,
            release: e.release.map(|digest| digest.parse()).transpose().map_err(|e| bad("digest", e))?,
            file: e.file,
            line: e.line,
            words: e.words,
            pattern: e.pattern,
            count: e.count,
            ongoing: e.first_ms.map(Timestamp).zip(e.latest_ms.map(Timestamp)),
            earlier: e.earlier_ms.map(Timestamp),
        })
    };
    errors.into_iter().map(one).collect()
}
