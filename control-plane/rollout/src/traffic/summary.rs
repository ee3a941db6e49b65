//! Words the sentence that tells the user what was checked on traffic, and what could not be.
//!
//! The sentence is a list of clauses, such as "250 requests, no Lua errors; 2 probes passed". When
//! a wave is over, the leader appends the sentence to the wave's summary. It covers all waves so
//! far.
//!
//! Some clauses are also kept as [`TrafficNotes`], for shorter output: the warnings say what got
//! worse, and the gaps say what could not be checked.

mod chart;
mod clauses;
mod findings;
mod measurements;
mod protocols;
mod routes;
mod waves;

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::evidence::format_latency;
use kctl_protocol::plural::count;
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic_notes::TrafficNotes;
use kctl_state::state::operation::{Operation, OperationKind, OperationStep, StepKind};

use super::changed_node::ChangedNode;
use super::verdict::finding::Harm;
use super::watch::TrafficWatch;
use super::{release, removal};
use crate::round::PlanningRound;
pub(crate) use clauses::TrafficSummary;
use measurements::{add_measurements, add_unknown_routes, add_unmeasured, add_unreadable_logs};
use routes::RouteCoverage;

pub(super) const UNCHECKED: &str = "not checked (--no-traffic-check)";

/// The sentence of the operation's latest wave; empty before the first one.
pub fn latest(operation: &Operation) -> &str {
    operation
        .steps
        .iter()
        .rev()
        .find_map(|step| step.checked.as_deref())
        .unwrap_or_default()
}

/// The notes of the latest wave. A rollback has none: its sentence is short, and all of it matters.
pub fn latest_notes(operation: &Operation) -> Option<&TrafficNotes> {
    let step = operation
        .steps
        .iter()
        .rfind(|step| step.checked.is_some())?;
    if step.kind == StepKind::Restore {
        return None;
    }
    step.traffic_notes.as_deref()
}

/// Words the sentence for `step`, if its kind has one.
pub(crate) fn describe_step(
    round: &PlanningRound<'_>,
    step: &OperationStep,
) -> Option<TrafficSummary> {
    match step.kind {
        StepKind::Enable => Some(waves::describe_release(round, step)),
        StepKind::Disable => Some(describe_removal(round)),
        // The rollback of a removal has no new release whose harm could be described.
        StepKind::Restore if round.operation.kind != OperationKind::Remove => {
            Some(TrafficSummary {
                clauses: vec![describe_rollback(round)?],
                ..TrafficSummary::default()
            })
        }
        _ => None,
    }
}

fn describe_removal(round: &PlanningRound<'_>) -> TrafficSummary {
    match removal::build_watch(round) {
        Some(watch) => describe_group_change(&watch),
        // The removal returns to an earlier state, as when it undoes an install.
        None if round.operation.policy.purpose.goes_back() => {
            TrafficSummary::unchecked("not checked (the removal is a rescue)")
        }
        None => TrafficSummary::unchecked(UNCHECKED),
    }
}

/// Describes a change that reached all nodes of the group at once: a removal, or a change of plugin
/// configurations.
pub(super) fn describe_group_change(watch: &TrafficWatch<'_>) -> TrafficSummary {
    let nodes = &watch.nodes;
    let total: Counts = nodes.iter().map(ChangedNode::since_change).sum();
    let routes = RouteCoverage::collect(watch.state, nodes);
    let mut summary = TrafficSummary::default();
    // Without any request, "no traffic seen" below says this already.
    if routes.is_unvisited() && total.requests > 0 {
        summary.add_gaps([format!("no request seen on {}", routes.name_routes())]);
    } else {
        let is_rescue = false;
        routes.add_requests(&mut summary, is_rescue);
    }

    let has_readable_log = nodes
        .iter()
        .any(|node| node.traffic.report.unreadable.is_none());
    // A node is `busy` if requests arrive at its proxy.
    let has_busy_node = nodes.iter().any(|node| node.traffic.report.busy);
    let requests = summary.count_all_requests(total.requests);
    if total.lua_errors > 0 {
        let errors = count(total.lua_errors, "uncaught error");
        summary.add_warnings([format!("{requests}, {errors}")]);
    } else if total.requests == 0 && has_busy_node {
        summary.add_gaps(["the watch ended before the next request".to_owned()]);
    } else if total.requests == 0 {
        summary.add_gaps([protocols::describe_silence(nodes).into()]);
    } else if has_readable_log {
        summary.add_absence_of_errors(&requests);
    } else {
        // Without a readable error log, a count of 0 does not show that there were no errors.
        summary.clauses.push(requests);
    }

    add_measurements(&mut summary, watch.state, nodes, routes.measure_exposure());
    add_unknown_routes(&mut summary, nodes);
    let measured = nodes.iter().map(|node| node.traffic.node);
    add_unreadable_logs(&mut summary, watch.fleet, measured);
    let all = watch.state.staying_nodes_of(watch.group);
    add_unmeasured(&mut summary, watch, all.map(|(node, _)| node));
    routes.add_later_watch(&mut summary);
    summary
}

/// Describes what clients got until a harmful release was rolled back, such as "88 errors in 4.4 s
/// on kong-1". Returns `None` if the rollback had another cause.
fn describe_rollback(round: &PlanningRound<'_>) -> Option<String> {
    let operation = round.operation;
    let code = &operation.error.as_ref()?.code;
    let changed_nodes = release::list_changed_nodes(round.fleet, operation);
    if changed_nodes.is_empty() {
        return None;
    }

    let mut total = Counts::default();
    let mut release_errors = 0;
    let mut longest_ms = 0;
    let mut has_gap = false;
    for node in &changed_nodes {
        let traffic = node.traffic;
        // The operation goes on without an excused node, so that node's last report may be from
        // long before its rollback.
        has_gap |= operation.is_excused(traffic.node) || !node.has_complete_counts();
        total += node.since_change();
        release_errors += traffic
            .report
            .errors
            .iter()
            .filter(|error| error.release == Some(operation.release))
            .map(|error| error.count)
            .sum::<u64>();
        // Reloads are listed newest first, and the newest one has rolled the release back.
        let restored_at = traffic.history.reloads().next().unwrap_or_default();
        longest_ms = longest_ms.max(restored_at.since(node.changed_at));
    }

    let harm = quantify_harm(code, total, release_errors, has_gap)?;
    let nodes: Vec<_> = changed_nodes
        .iter()
        .map(|node| node.traffic.node.as_str())
        .collect();
    // Statuses are counted for whole nodes, so they include the usual errors of other routes.
    let counts_statuses = [Harm::ServerErrors.code(), Harm::Rejections.code()].contains(code);
    let scope = if counts_statuses {
        ", counting all routes"
    } else {
        ""
    };
    // If the counts miss some time, it is unknown when the harm began.
    let duration = if has_gap {
        String::new()
    } else {
        format!(" in {}", format_latency(longest_ms))
    };
    Some(format!("{harm}{duration} on {}{scope}", join_names(&nodes)))
}

/// Words the amount of the harm that has this `code`. Returns `None` for any other failure.
fn quantify_harm(code: &Code, total: Counts, release_errors: u64, has_gap: bool) -> Option<String> {
    let bound = if has_gap { "at least " } else { "" };
    let count = |number: u64, noun: &str| format!("{bound}{}", count(number, noun));
    let harm = if *code == Harm::Throws.code() {
        // A release without errors of its own has made other plugins throw.
        let errors = if release_errors > 0 {
            release_errors
        } else {
            total.lua_errors
        };
        count(errors, "error")
    } else if *code == Harm::Crashes.code() {
        count(total.crashes, "crashed worker")
    } else if *code == Harm::ServerErrors.code() {
        format!("{} with 5xx", count(total.server_errors, "answer"))
    } else if *code == Harm::Rejections.code() && total.client_errors > 0 {
        format!("{} with 4xx", count(total.client_errors, "answer"))
    } else if *code == Harm::Admissions.code() {
        "requests let through".to_owned()
    } else if *code == Harm::Slowness.code() {
        "slow answers".to_owned()
    } else {
        return None;
    };
    Some(harm)
}
