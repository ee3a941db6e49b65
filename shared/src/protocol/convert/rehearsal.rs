//! Converts the tasks and reports of rehearsals to protobuf and back.
//!
//! The leader writes a report to the Raft log, and terminals print it. So reading limits its size,
//! and drops control characters.
//!
//! In `message!`, the first list has the fields that struct and message share. `to_wire` fills the
//! message's other fields, and `from_wire` the struct's. See [`super::wire`].

use super::wire::{Entry, Wire, entry, message};
use crate::fault::Fault;
use crate::name::PluginName;
use crate::proto::agent as pb;
use crate::rehearsal::{
    Difference, DifferenceKind, Gap, IntendedEffects, RehearsalReport, RehearsalTask, Severity,
};

/// Enough for a Lua error with its file and line.
const MAX_TEXT_CHARS: usize = 500;

message!(IntendedEffects {
    open,
    rejections,
    slower
});

message! {
    RehearsalTask { probes, intended }
    // The name is the map's key; the `entry!` below fills it in.
    to_wire(task) { plugin: String::new() }
    from_wire(proto) {}
}

entry!(RehearsalTask {
    plugin: PluginName,
    ..
});

message! {
    RehearsalReport { configurations, rehearsed, omitted }
    to_wire(report) { differences: report.differences.to_wire(), gaps: report.gaps.to_wire() }
    from_wire(proto) {
        differences: read_first(proto.differences, Self::MAX_DIFFERENCES)?,
        gaps: read_first(proto.gaps, Self::MAX_GAPS)?,
    }
}

message! {
    Difference { repeats }
    to_wire(difference) {
        severity: difference.severity.into(),
        kind: difference.kind.into(),
        place: difference.place.clone(),
        request: difference.request.clone(),
        change: difference.change.clone(),
    }
    from_wire(proto) {
        // A newer agent may send an unknown severity or kind. Fall back to a known one, so that its
        // whole status does not become invalid.
        severity: Severity::parse(&proto.severity).unwrap_or(Severity::Warning),
        kind: DifferenceKind::parse(&proto.kind).unwrap_or(DifferenceKind::Status),
        place: sanitize_line(&proto.place),
        request: sanitize_line(&proto.request),
        change: sanitize_line(&proto.change),
    }
}

impl Wire<pb::Gap> for Gap {
    fn to_wire(&self) -> pb::Gap {
        pb::Gap {
            place: self.place.clone(),
            reason: self.reason.clone(),
        }
    }

    fn from_wire(proto: pb::Gap) -> Result<Self, Fault> {
        Ok(Self {
            place: sanitize_line(&proto.place),
            reason: sanitize_line(&proto.reason),
        })
    }
}

fn read_first<P, T: Wire<P>>(items: Vec<P>, limit: usize) -> Result<Vec<T>, Fault> {
    items.into_iter().take(limit).map(T::from_wire).collect()
}

fn sanitize_line(text: &str) -> String {
    text.chars()
        .take(MAX_TEXT_CHARS)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
