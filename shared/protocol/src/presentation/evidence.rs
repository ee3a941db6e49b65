//! Describes how an operation affected traffic, for the terminal and the dashboard: a table that
//! compares the old release with the new one, and the summary of a rollback.

use crate::codes::Code;
use crate::operation::{NodeResult, OperationKind, Phase, StepKind};
use crate::proto::v1::{OperationView, TrafficView};

/// The titles of [`TrafficRow::figures`].
pub const COLUMNS: [&str; 7] = [
    "Nodes", "Requests", "4xx", "5xx", "Time", "Errors", "Crashes",
];
/// Stands for a figure that is not measured.
pub(super) const UNKNOWN: &str = "?";
/// Stands for a figure that does not exist without requests.
pub(super) const NO_REQUESTS: &str = "-";

/// One row of the table: the traffic of the old release, or of the new one.
#[derive(Debug)]
pub struct TrafficRow<'a> {
    /// Such as `old 0.1.0`.
    pub title: String,
    pub figures: [String; COLUMNS.len()],
    pub traffic: &'a TrafficView,
}

/// The former release, then the new one. Empty until a node runs the new one.
pub fn traffic_rows(operation: &OperationView) -> Vec<TrafficRow<'_>> {
    let Some(old) = &operation.old_traffic else {
        return Vec::new();
    };
    let Some(new) = &operation.new_traffic else {
        return Vec::new();
    };

    let old_title = match operation.previous_version.as_str() {
        "" => "without it".to_owned(),
        version => format!("old {version}"),
    };
    vec![
        build_row(old_title, old),
        build_row(format!("new {}", operation.version), new),
    ]
}

fn build_row(title: String, traffic: &TrafficView) -> TrafficRow<'_> {
    // Once no node has the old release, its row shows the changed nodes before the change.
    let nodes = if traffic.nodes == 0 {
        "before".to_owned()
    } else {
        traffic.nodes.to_string()
    };
    let latency = if traffic.requests == 0 {
        NO_REQUESTS.to_owned()
    } else {
        traffic.time_ms.map_or(UNKNOWN.to_owned(), format_latency)
    };

    let figures = [
        nodes,
        traffic.requests.to_string(),
        format_share(traffic.client_errors, traffic),
        format_share(traffic.server_errors, traffic),
        latency,
        format_count(traffic.errors, traffic),
        format_count(traffic.crashes, traffic),
    ];
    TrafficRow {
        title,
        figures,
        traffic,
    }
}

/// Formats a count of errors or crashes. It is `incomplete` if the agents may have missed some.
fn format_count(count: u64, traffic: &TrafficView) -> String {
    match (traffic.incomplete, count) {
        (false, _) => count.to_string(),
        (true, 0) => UNKNOWN.to_owned(),
        (true, _) => format!("at least {count}"),
    }
}

/// Formats `count` as a percentage of the responses whose status is known.
fn format_share(count: u64, traffic: &TrafficView) -> String {
    match traffic.answers {
        0 if traffic.requests == 0 => NO_REQUESTS.to_owned(),
        0 => UNKNOWN.to_owned(),
        answers => format_percentage(count, answers),
    }
}

pub(super) fn format_percentage(count: u64, total: u64) -> String {
    match count {
        0 => "0 %".to_owned(),
        _ => format!("{:.1} %", 100.0 * count as f64 / total as f64),
    }
}

/// Formats the latency of a request. It is rounded, because it may be an estimate.
pub fn format_latency(ms: u64) -> String {
    match ms {
        0..10 => "under 10 ms".to_owned(),
        10..1_000 => format!("{} ms", ms / 10 * 10),
        _ => format!("{:.1} s", ms as f64 / 1000.0),
    }
}

/// The first line about an install or upgrade that has rolled back: what runs now, and what clients
/// got meanwhile.
pub fn describe_rollback(operation: &OperationView) -> Option<String> {
    if !is_rolled_back_release(operation) {
        return None;
    }

    let plugin = operation.plugins.join(" ");
    let current_state = match operation.previous_version.as_str() {
        "" => format!("kctl runs {plugin} on no node"),
        version => format!("the nodes run {plugin} {version}"),
    };
    let harm = if has_traffic_summary_of_rollback(operation) {
        let traffic_summary = &operation.checked;
        format!(" Meanwhile: {traffic_summary}.")
    } else {
        String::new()
    };
    if let Some(migrations) = describe_migrations_left(operation) {
        return Some(format!("Rolled back: {current_state}. {migrations}{harm}"));
    }
    if operation.leaves_effects {
        return Some(format!("Rolled back: {current_state}.{harm}"));
    }
    Some(format!(
        "Rolled back, everything is as before: {current_state}.{harm}"
    ))
}

/// The sentence that names the migrations which a rollback has not reverted.
pub fn describe_migrations_left(operation: &OperationView) -> Option<String> {
    if operation.migrations_left.is_empty() {
        return None;
    }
    let mut names = Vec::new();
    for migration in &operation.migrations_left {
        let note = if migration.uncertain {
            " (kctl cannot tell whether it ran)"
        } else if migration.teardown_pending {
            " (its teardown stays pending)"
        } else {
            ""
        };
        names.push(format!("{}{note}", migration.name));
    }
    Some(format!(
        "Migrations of {} stay in the database: {}.",
        operation.plugins.join(" "),
        names.join(", ")
    ))
}

/// Whether the operation is an install or upgrade that has been rolled back completely.
fn is_rolled_back_release(operation: &OperationView) -> bool {
    if operation.kind == OperationKind::Remove || operation.is_rehearsal_only() {
        return false;
    }
    let is_unsuccessful = operation.phase == Phase::Failed || operation.phase == Phase::Aborted;
    is_unsuccessful && is_fully_restored(operation)
}

/// Whether `operation.checked`, its latest sentence about traffic, describes the harm until the
/// rollback. Otherwise the sentence is left from an earlier wave.
fn has_traffic_summary_of_rollback(operation: &OperationView) -> bool {
    if operation.checked.is_empty() {
        return false;
    }
    let last_with_sentence = operation
        .steps
        .iter()
        .rfind(|step| !step.checked.is_empty());
    last_with_sentence.is_some_and(|step| step.name == StepKind::Restore)
}

/// Whether every node and every configuration is as before the operation.
fn is_fully_restored(operation: &OperationView) -> bool {
    // Restoring the cluster from a backup ends an operation without rolling it back.
    let ended_by_cluster_restore = operation
        .error
        .as_ref()
        .is_some_and(|error| error.code == Code::RESTORED);
    let all_nodes_verified = operation
        .steps_of(StepKind::Restore)
        .flat_map(|step| &step.nodes)
        .all(|node| node.status == NodeResult::Verified);
    let kong_accepted_all_configs = operation.refused.is_empty();
    !ended_by_cluster_restore && kong_accepted_all_configs && all_nodes_verified
}
