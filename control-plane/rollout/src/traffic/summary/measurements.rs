//! The clauses of a traffic summary that all kinds of change share: what got worse without stopping
//! the change, and what the nodes could not measure.
//!
//! A *finding* is one kind of harm on one node. It is only *suspected* while there are too few
//! requests to tell. The *baseline* is the node's traffic before the change, and *answers* are the
//! requests whose status code is known.

use std::collections::BTreeMap;

use kctl_protocol::attention::join_names;
use kctl_protocol::name::NodeId;
use kctl_protocol::plural;
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic::TrafficReport;

use super::findings::{Exposure, select_findings};
use super::{TrafficSummary, chart};
use crate::traffic::judged_node::JudgedNode;
use crate::traffic::later;
use crate::traffic::verdict::change::{self, MIN_BASELINE_ANSWERS};
use crate::traffic::verdict::finding::Harm;

/// Adds findings, other 5xx, growing memory and gaps in the measurements, in this order, and the chart.
pub(super) fn add_measurements(
    summary: &mut TrafficSummary,
    nodes: &[JudgedNode<'_>],
    exposure: Exposure,
) {
    chart::add_steps(&mut summary.notes, nodes);
    let findings = select_findings(nodes, exposure);
    for finding in &findings {
        finding.add_to(summary, exposure);
    }
    let reports_server_errors = findings
        .iter()
        .any(|reported| reported.finding.harm.code() == Harm::ServerErrors.code());
    if !reports_server_errors
        && exposure.may_cause(Harm::ServerErrors)
        && let Some(clause) = describe_server_errors_without_rise(nodes)
    {
        summary.has_doubtful_answers = true;
        summary.clauses.push(clause);
    }
    summary.add_warnings(nodes.iter().find_map(describe_memory_growth));
    summary.add_gaps(describe_gaps(nodes));
    summary.has_doubtful_answers |= nodes.is_empty()
        || nodes
            .iter()
            .any(|node| node.count_requests() > 0 && !node.has_statuses());
}

fn describe_server_errors_without_rise(nodes: &[JudgedNode<'_>]) -> Option<String> {
    let total: Counts = nodes
        .iter()
        .map(|node| node.traffic.history.since(node.changed_at))
        .sum();
    let errors = total.server_errors;
    if errors == 0 {
        return None;
    }
    let answers = plural::count(total.answers(), "answer");
    let were = plural::verb(errors, "were");
    Some(format!("{errors} of {answers} {were} 5xx, no clear rise"))
}

fn describe_memory_growth(node: &JudgedNode<'_>) -> Option<String> {
    let growth = later::describe_growth(node.memory_growth?);
    Some(format!("on {} {growth}", node.traffic.node))
}

/// A check that a node's measurements did not allow.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Gap<'a> {
    effect: &'static str,
    cause: &'a str,
}

/// Describes each gap once, with all nodes that have it.
fn describe_gaps(nodes: &[JudgedNode<'_>]) -> Vec<String> {
    let mut nodes_by_gap: BTreeMap<Gap<'_>, Vec<&str>> = BTreeMap::new();
    for node in nodes {
        for gap in find_gaps(node) {
            nodes_by_gap
                .entry(gap)
                .or_default()
                .push(node.traffic.node.as_str());
        }
    }
    nodes_by_gap
        .iter()
        .map(|(gap, nodes)| format!("{} on {} ({})", gap.effect, join_names(nodes), gap.cause))
        .collect()
}

fn find_gaps<'a>(node: &JudgedNode<'a>) -> Vec<Gap<'a>> {
    let since_change = node.traffic.history.since(node.changed_at);
    if since_change.requests == 0 {
        return Vec::new();
    }
    let baseline = change::measure_baseline(node.traffic.history, node.changed_at);

    let mut gaps = Vec::new();
    if since_change.outage_ms > 0 {
        gaps.push(Gap {
            effect: "some requests not checked",
            cause: "the database was unreachable",
        });
    }
    if node.traffic.complete_since() > node.changed_at {
        gaps.push(Gap {
            effect: "some requests not checked",
            cause: "a restart or a fault of the logs",
        });
    }
    if !node.has_statuses() {
        gaps.push(Gap {
            effect: "status codes not measured",
            cause: explain_missing_statuses(node.traffic.report),
        });
    }
    if !has_status_polls(since_change, baseline) && !has_logged_times(node) {
        gaps.push(Gap {
            effect: "time not measured",
            cause: "no Status or Admin API",
        });
    }
    if baseline.requests < MIN_BASELINE_ANSWERS {
        gaps.push(Gap {
            effect: "4xx and time not compared",
            cause: "no requests before",
        });
    }
    gaps
}

fn explain_missing_statuses(report: &TrafficReport) -> &str {
    match report.blind_spots.statuses.as_deref() {
        Some(cause) => cause,
        None if report.are_statuses_delayed => "they have not arrived yet",
        None => "no readable access log",
    }
}

/// Whether the agent polls Kong's Status or Admin API, from which latency is estimated. Any poll
/// proves that: one that was answered (`readings`), or one that had to wait (`waited_ms`).
fn has_status_polls(since_change: Counts, baseline: Counts) -> bool {
    since_change.readings > 0 || since_change.waited_ms > 0 || baseline.readings > 0
}

/// Whether the access log has the duration of any request since the change.
fn has_logged_times(node: &JudgedNode<'_>) -> bool {
    node.routes.is_some_and(|routes| {
        let changed_at_by_node_clock = routes.node_time(node.changed_at);
        let answers_with_duration = routes.all.since(changed_at_by_node_clock).timed;
        answers_with_duration > 0
    })
}

/// Names the nodes that cannot tell which route each answer belongs to, with the first one's cause.
pub(super) fn describe_unknown_routes(nodes: &[JudgedNode<'_>]) -> Option<String> {
    let blind_nodes: Vec<_> = nodes
        .iter()
        .filter(|node| node.count_requests() > 0 && node.has_statuses() && !node.counts_by_route())
        .collect();
    let routes = blind_nodes.first()?.routes;
    let why_unknown = routes.and_then(|routes| routes.watched.unknown.as_deref());
    let names: Vec<_> = blind_nodes
        .iter()
        .map(|node| node.traffic.node.as_str())
        .collect();
    Some(format!(
        "routes not told apart on {} ({})",
        join_names(&names),
        why_unknown.unwrap_or("no figures from the agent")
    ))
}

/// Names the nodes whose agents sent no traffic figures, if there are any.
pub(super) fn describe_unmeasured(nodes: &[&str]) -> Option<String> {
    if nodes.is_empty() {
        return None;
    }
    Some(format!(
        "answers, time and crashes not measured on {} (no figures from the agent)",
        join_names(nodes)
    ))
}

/// A node whose agent cannot read Kong's error log.
pub(super) struct UnreadableLog<'a> {
    node: &'a NodeId,
    reason: &'a str,
}

impl<'a> UnreadableLog<'a> {
    pub fn of(node: &'a NodeId, report: &'a TrafficReport) -> Option<Self> {
        let reason = report.unreadable.as_deref()?;
        Some(Self { node, reason })
    }
}

/// Names the nodes, with the reason of the first one.
pub(super) fn describe_unreadable_logs(logs: &[UnreadableLog<'_>]) -> Option<String> {
    let reason = logs.first()?.reason;
    let nodes: Vec<_> = logs.iter().map(|log| log.node.as_str()).collect();
    Some(format!(
        "cannot read the error log on {} ({reason})",
        join_names(&nodes)
    ))
}
