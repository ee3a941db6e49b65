//! Probes and reports of traffic.

use super::{bad, grant, name};
use crate::fault::Fault;
use crate::name::PluginName;
use crate::probe::Probe;
use crate::proto::{agent as pb, v1};
use crate::time::Timestamp;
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
        })
    }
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
        })
    };
    errors.into_iter().map(one).collect()
}
