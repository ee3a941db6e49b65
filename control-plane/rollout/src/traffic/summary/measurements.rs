//! The clauses of a traffic summary that all kinds of change share: what got worse without stopping
//! the change, and what the nodes could not measure.

use std::collections::BTreeMap;

use kctl_protocol::name::NodeId;
use kctl_protocol::plural;
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic::TrafficReport;
use kctl_state::state::model::ClusterState;

use super::findings::{Exposure, select_findings};
use super::{TrafficSummary, chart};
use crate::fleet::Fleet;
use crate::traffic::changed_node::ChangedNode;
use crate::traffic::verdict::change::{self, MIN_BASELINE_ANSWERS};
use crate::traffic::verdict::finding::Harm;
use crate::traffic::watch::TrafficWatch;
use crate::traffic::{later, traffic_report};

const NO_FIGURES: &str = "no figures from the agent";

/// Adds the chart of answers over time, and then in this order: the findings, any 5xx that no
/// finding reports, growing memory, and gaps in the measurements. `exposure` says which requests
/// can have run the change.
pub(super) fn add_measurements(
    summary: &mut TrafficSummary,
    state: &ClusterState,
    nodes: &[ChangedNode<'_>],
    exposure: Exposure,
) {
    chart::add_steps(&mut summary.notes, nodes);
    let findings = select_findings(nodes, exposure);
    for finding in &findings {
        finding.add_to(summary, exposure);
    }
    let is_5xx = |harm| matches!(harm, Harm::ServerErrors | Harm::UpstreamErrors);
    let has_5xx_finding = findings.iter().any(|found| is_5xx(found.finding.harm));
    if !has_5xx_finding
        && exposure.may_cause(Harm::ServerErrors)
        && let Some(clause) = describe_server_errors_without_rise(nodes)
    {
        summary.has_doubtful_answers = true;
        summary.clauses.push(clause);
    }
    summary.add_warnings(
        nodes
            .iter()
            .find_map(|node| describe_memory_growth(state, node)),
    );
    add_missing_checks(summary, nodes);
    let has_unknown_statuses = nodes
        .iter()
        .any(|node| node.count_requests() > 0 && !node.has_statuses());
    // With this flag, the summary claims only "no Lua errors" instead of "no errors".
    summary.has_doubtful_answers |= nodes.is_empty() || has_unknown_statuses;
}

fn describe_server_errors_without_rise(nodes: &[ChangedNode<'_>]) -> Option<String> {
    let total: Counts = nodes.iter().map(ChangedNode::since_change).sum();
    let errors = total.server_errors;
    if errors == 0 {
        return None;
    }
    let answers = plural::count(total.answers(), "answer");
    let were = plural::verb(errors, "were");
    Some(format!("{errors} of {answers} {were} 5xx, no clear rise"))
}

fn describe_memory_growth(state: &ClusterState, node: &ChangedNode<'_>) -> Option<String> {
    let growth = later::describe_growth(node.traffic.find_memory_growth(state)?);
    Some(format!("on {} {growth}", node.traffic.node))
}

/// Adds one note for each check that was impossible, with all nodes that lacked the data for it.
fn add_missing_checks(summary: &mut TrafficSummary, nodes: &[ChangedNode<'_>]) {
    let mut nodes_by_gap = BTreeMap::<_, Vec<&str>>::new();
    for node in nodes {
        for gap in list_missing_checks(node) {
            let name = node.traffic.node.as_str();
            nodes_by_gap.entry(gap).or_default().push(name);
        }
    }
    for ((missing_check, cause), nodes) in nodes_by_gap {
        summary.add_gap_on(missing_check, &nodes, cause);
    }
}

/// Returns what could not be checked on the node, each with its cause.
fn list_missing_checks<'a>(node: &ChangedNode<'a>) -> Vec<(&'static str, &'a str)> {
    let since_change = node.since_change();
    if since_change.requests == 0 {
        return Vec::new();
    }
    let baseline = change::measure_baseline(node.traffic.history, node.changed_at);

    let mut gaps = Vec::new();
    if since_change.outage_ms > 0 {
        gaps.push(("some requests not checked", "the database was unreachable"));
    }
    let has_gap_since_change = node.traffic.complete_since() > node.changed_at;
    if has_gap_since_change {
        let cause = "a restart or a fault of the logs";
        gaps.push(("some requests not checked", cause));
    }
    if !node.has_statuses() {
        let cause = explain_missing_statuses(node.traffic.report);
        gaps.push(("status codes not measured", cause));
    }
    if !has_status_polls(since_change, baseline) && !has_logged_times(node) {
        gaps.push(("time not measured", "no Status or Admin API"));
    }
    if baseline.requests < MIN_BASELINE_ANSWERS {
        gaps.push(("4xx and time not compared", "no requests before"));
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
fn has_logged_times(node: &ChangedNode<'_>) -> bool {
    node.routes.is_some_and(|routes| {
        let changed_at_by_node_clock = routes.node_time(node.changed_at);
        let answers_with_duration = routes.all.since(changed_at_by_node_clock).timed;
        answers_with_duration > 0
    })
}

/// Names the nodes that cannot tell which route each answer belongs to, with the first one's cause.
pub(super) fn add_unknown_routes(summary: &mut TrafficSummary, nodes: &[ChangedNode<'_>]) {
    let mut nodes = Vec::from_iter(nodes);
    nodes
        .retain(|node| node.count_requests() > 0 && node.has_statuses() && !node.counts_by_route());
    let names: Vec<_> = nodes
        .iter()
        .map(|node| node.traffic.node.as_str())
        .collect();
    let cause = nodes
        .first()
        .and_then(|node| node.routes?.watched.unknown.as_deref());
    summary.add_gap_on("routes not told apart", &names, cause.unwrap_or(NO_FIGURES));
}

/// Names those of `nodes` whose agents sent no timeline, as older ones do.
pub(super) fn add_unmeasured<'a>(
    summary: &mut TrafficSummary,
    watch: &TrafficWatch<'_>,
    nodes: impl Iterator<Item = &'a NodeId>,
) {
    let unmeasured = nodes.filter(|node| watch.node(node).is_none());
    let names: Vec<_> = unmeasured.map(NodeId::as_str).collect();
    summary.add_gap_on("answers, time and crashes not measured", &names, NO_FIGURES);
}

/// Names those of `nodes` whose agents cannot read Kong's error log, with the first one's cause.
pub(super) fn add_unreadable_logs<'a>(
    summary: &mut TrafficSummary,
    fleet: &Fleet,
    nodes: impl Iterator<Item = &'a NodeId>,
) {
    let (names, causes): (Vec<_>, Vec<_>) = nodes
        .filter_map(|node| Some((node.as_str(), explain_unreadable_log(fleet, node)?)))
        .unzip();
    if let Some(cause) = causes.first() {
        summary.add_gap_on("cannot read the error log", &names, cause);
    }
}

pub(super) fn explain_unreadable_log<'a>(fleet: &'a Fleet, node: &NodeId) -> Option<&'a str> {
    traffic_report(fleet, node)?.unreadable.as_deref()
}
