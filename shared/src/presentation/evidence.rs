//! What clients got during an operation, and what a failed one left behind, as the terminal and the dashboard say it.

use crate::codes::Code;
use crate::operation::{NodeResult, OperationKind, Phase, StepKind};
use crate::proto::v1::{OperationView, TrafficView};

/// The titles of [`Side::figures`].
pub const COLUMNS: [&str; 7] = [
    "Nodes", "Requests", "4xx", "5xx", "Time", "Errors", "Crashes",
];
/// Stands for a figure that is not measured.
const UNKNOWN: &str = "?";

/// The former release or the new one.
#[derive(Debug)]
pub struct Side<'a> {
    /// Such as `old 0.1.0`.
    pub title: String,
    pub figures: [String; COLUMNS.len()],
    pub traffic: &'a TrafficView,
}

/// The former release, then the new one. Empty until a node runs the new one.
pub fn sides(operation: &OperationView) -> Vec<Side<'_>> {
    let (Some(old), Some(new)) = (&operation.old_traffic, &operation.new_traffic) else {
        return Vec::new();
    };
    let former = match operation.previous_version.as_str() {
        "" => "without it".to_owned(),
        version => format!("old {version}"),
    };
    vec![
        side(former, old),
        side(format!("new {}", operation.version), new),
    ]
}

fn side(title: String, traffic: &TrafficView) -> Side<'_> {
    let share = |count: u64| match (count, traffic.answers) {
        (_, 0) if traffic.requests == 0 => "-".to_owned(),
        (_, 0) => UNKNOWN.to_owned(),
        (0, _) => "0 %".to_owned(),
        (count, answers) => format!("{:.1} %", 100.0 * count as f64 / answers as f64),
    };
    let figures = [
        if traffic.nodes == 0 {
            "before".to_owned()
        } else {
            traffic.nodes.to_string()
        },
        traffic.requests.to_string(),
        share(traffic.client_errors),
        share(traffic.server_errors),
        if traffic.requests == 0 {
            "-".to_owned()
        } else {
            traffic.time_ms.map_or(UNKNOWN.to_owned(), duration)
        },
        traffic.errors.to_string(),
        traffic.crashes.to_string(),
    ];
    Side {
        title,
        figures,
        traffic,
    }
}

/// An estimated time of a request.
pub fn duration(ms: u64) -> String {
    match ms {
        0..10 => "under 10 ms".to_owned(),
        10..1_000 => format!("{} ms", ms / 10 * 10),
        _ => format!("{:.1} s", ms as f64 / 1000.0),
    }
}

/// The first line about an install or upgrade that has rolled back: what runs now, and what clients got meanwhile.
pub fn rolled_back(operation: &OperationView) -> Option<String> {
    if operation.kind == OperationKind::Remove
        || !matches!(
            Phase::parse(&operation.phase),
            Some(Phase::Failed | Phase::Aborted)
        )
    {
        return None;
    }
    let restores = || operation.steps_of(StepKind::Restore);
    let is_restored = operation
        .error
        .as_ref()
        .is_none_or(|error| error.code != Code::RESTORED)
        && operation.refused.is_empty()
        && restores()
            .flat_map(|step| &step.nodes)
            .all(|node| node.status == NodeResult::Verified);

    let plugin = operation.plugins.join(" ");
    let runs = match operation.previous_version.as_str() {
        "" => format!("kctl runs {plugin} on no node"),
        version => format!("the nodes run {plugin} {version}"),
    };
    let harm = restores()
        .any(|step| !operation.checked.is_empty() && step.summary.ends_with(&operation.checked));
    let harm = if harm {
        format!(" Meanwhile: {}.", operation.checked)
    } else {
        String::new()
    };
    is_restored.then(|| format!("Rolled back, everything is as before: {runs}.{harm}"))
}
