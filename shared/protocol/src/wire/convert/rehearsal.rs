//! Converts the tasks and reports of rehearsals to protobuf and back.
//!
//! The leader writes a report to the Raft log, and terminals print it. So reading limits its size,
//! and drops control characters.
//!
//! In `message!`, the first list has the fields that struct and message share. `to_wire` fills the
//! message's other fields, and `from_wire` the struct's. See [`super::wire`].

use super::wire::{Entry, Wire, entry, message};
use crate::fault::Fault;
use crate::intent::IntendedEffects;
use crate::name::PluginName;
use crate::proto::agent as pb;
use crate::rehearsal::{
    ChangedLines, Difference, DifferenceKind, LineRange, RehearsalGap, RehearsalReport,
    RehearsalTask, Severity,
};

/// Enough for a Lua error with its file and line.
const MAX_TEXT_CHARS: usize = 500;
/// A command has to fit into one line of a plan in Markdown.
const MAX_COMMAND_CHARS: usize = 900;
/// More than a reader takes in from one line.
const MAX_ASSUMPTIONS: usize = 8;

message!(IntendedEffects {
    open,
    rejections,
    slower,
    findings,
    server_errors,
    limits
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
    RehearsalReport { configurations, rehearsed, omitted, changed_lines, is_cut_short, none_passed,
        spares_upstreams, admits_clients }
    to_wire(report) { differences: report.differences.to_wire(), gaps: report.gaps.to_wire() }
    from_wire(proto) {
        differences: read_first(proto.differences, Self::MAX_DIFFERENCES)?,
        gaps: read_first(proto.gaps, Self::MAX_GAPS)?,
    }
}

message! {
    ChangedLines { total, ran }
    to_wire(lines) { not_run: lines.not_run.to_wire() }
    from_wire(proto) { not_run: read_first(proto.not_run, Self::MAX_RANGES)? }
}

message! {
    LineRange { first, last, count, is_removed, is_beyond_probes }
    to_wire(range) { file: range.file.clone() }
    from_wire(proto) { file: sanitize_line(&proto.file) }
}

message! {
    Difference { repeats }
    to_wire(difference) {
        severity: difference.severity.into(),
        kind: difference.kind.into(),
        place: difference.place.clone(),
        request: difference.request.clone(),
        change: difference.change.clone(),
        assumptions: difference.assumptions.clone(),
        command: difference.command.clone(),
    }
    from_wire(proto) {
        // A newer agent may send an unknown severity or kind. Fall back to a known one, so that its
        // whole status does not become invalid.
        severity: Severity::parse(&proto.severity).unwrap_or(Severity::Warning),
        kind: DifferenceKind::parse(&proto.kind).unwrap_or(DifferenceKind::Status),
        place: sanitize_line(&proto.place),
        request: sanitize_line(&proto.request),
        change: sanitize_line(&proto.change),
        assumptions: read_assumptions(&proto.assumptions),
        command: read_command(proto.command),
    }
}

impl Wire<pb::Gap> for RehearsalGap {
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

fn read_assumptions(assumptions: &[String]) -> Vec<String> {
    assumptions
        .iter()
        .take(MAX_ASSUMPTIONS)
        .map(|assumption| sanitize_line(assumption))
        .collect()
}

/// Drops a command that breaks a limit. A shortened command would send another request.
fn read_command(command: String) -> String {
    if command.chars().count() > MAX_COMMAND_CHARS || command.contains(char::is_control) {
        String::new()
    } else {
        command
    }
}

fn sanitize_line(text: &str) -> String {
    text.chars()
        .take(MAX_TEXT_CHARS)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
