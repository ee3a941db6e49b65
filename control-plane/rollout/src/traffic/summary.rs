//! Words the sentence that tells the user what was checked on traffic, and what could not be.
//!
//! The sentence is a list of clauses, such as "250 requests, no Lua errors; 2 probes passed".
//! When a *wave* (a batch of nodes that change together) is over, the leader appends the
//! sentence to the wave's summary. It covers all waves so far.
//!
//! The cluster's *feature level* says what its oldest member understands. From level 4, the traffic
//! of removals is checked. From level 5, the sentence is also stored in `Step::checked`.

mod chart;
mod clauses;
mod findings;
mod measurements;
mod protocols;
mod routes;
mod watches;

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::evidence::format_latency;
use kctl_protocol::level::Level;
use kctl_protocol::name::GroupName;
use kctl_protocol::plural::count;
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic_notes::TrafficNotes;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Operation, OperationKind, Step, StepKind};

use super::judged_node::JudgedNode;
use super::node_traffic::NodeTraffic;
use super::release::{ChangedNode, ReleaseTraffic};
use super::removal;
use super::verdict::finding::Harm;
use crate::fleet::Fleet;
use crate::older_releases;
use crate::round::PlanningRound;
pub(crate) use clauses::TrafficSummary;
use findings::Exposure;
use measurements::{
    UnreadableLog, add_measurements, describe_unknown_routes, describe_unmeasured,
    describe_unreadable_logs,
};
use routes::{Baseline, RouteCoverage};

pub(super) const UNCHECKED: &str = "not checked (--no-traffic-check)";
pub const OLDER_MEMBER: &str = "not checked (a member runs an older kctl)";

/// The sentence of the operation's latest wave; empty before the first one.
pub fn latest(operation: &Operation) -> &str {
    operation
        .steps
        .iter()
        .rev()
        .find_map(of_step)
        .unwrap_or_default()
}

/// The notes of the latest wave. A rollback has none: its sentence is short, and all of it matters.
pub fn latest_notes(operation: &Operation) -> Option<&TrafficNotes> {
    let step = operation
        .steps
        .iter()
        .rfind(|step| of_step(step).is_some())?;
    if step.kind == StepKind::Restore {
        return None;
    }
    step.traffic_notes.as_deref()
}

/// The sentence of a finished step, if it has one. Below level 5, only its summary has it.
pub fn of_step(step: &Step) -> Option<&str> {
    step.checked
        .as_deref()
        .or_else(|| older_releases::parse_checked(&step.summary))
}

/// Words the sentence for `step`, if its kind has one.
pub(crate) fn describe_step(round: &PlanningRound<'_>, step: &Step) -> Option<TrafficSummary> {
    match step.kind {
        StepKind::Enable => Some(watches::describe_release(round, step)),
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
    match removal::watched_since(round.operation) {
        Some(changed_at) => {
            let nodes = removal::judge_nodes(round, changed_at);
            describe_group_change(round.state, round.fleet, &round.operation.group, &nodes)
        }
        None if round.operation.policy.purpose.goes_back() => {
            TrafficSummary::unchecked("not checked (the removal is a rescue)")
        }
        // The traffic was not watched: either the cluster cannot do so, or the user declined.
        None if round.state.feature_level < Level::FOUR => TrafficSummary::unchecked(OLDER_MEMBER),
        None => TrafficSummary::unchecked(UNCHECKED),
    }
}

/// Describes a change that reached all nodes of the group at once: a removal, or a change of plugin
/// configurations.
pub(super) fn describe_group_change(
    state: &ClusterState,
    fleet: &Fleet,
    group: &GroupName,
    nodes: &[JudgedNode<'_>],
) -> TrafficSummary {
    let total: Counts = nodes
        .iter()
        .map(|node| node.traffic.history.since(node.changed_at))
        .sum();
    let unreadable_logs: Vec<_> = nodes
        .iter()
        .filter_map(|node| UnreadableLog::of(node.traffic.node, node.traffic.report))
        .collect();
    let unmeasured_nodes: Vec<_> = state
        .staying_nodes_of(group)
        .filter(|(node, _)| NodeTraffic::of(fleet, node).is_none())
        .map(|(node, _)| node.as_str())
        .collect();

    let routes = RouteCoverage::collect(state, nodes);
    let mut summary = TrafficSummary::default();
    match &routes {
        // Without any request, "no traffic seen" below says this already.
        Some(routes) if routes.is_unvisited() && total.requests > 0 => {
            summary.add_gaps([format!("no request seen on {}", routes.name_routes())]);
        }
        Some(routes) => routes.add_requests(&mut summary, Baseline::Usual),
        None => {}
    }

    let has_readable_log = unreadable_logs.len() < nodes.len();
    let has_busy_node = nodes.iter().any(|node| node.traffic.report.busy);
    let requests = summary.count_all_requests(total.requests);
    match total.lua_errors {
        0 if total.requests == 0 && has_busy_node => {
            summary.add_gaps(["the watch ended before the next request".to_owned()]);
        }
        0 if total.requests == 0 => summary.add_gaps([protocols::describe_silence(nodes).into()]),
        // Without a readable error log, a count of 0 does not show that there were no errors.
        0 if !has_readable_log => summary.clauses.push(requests),
        0 => summary.add_absence_of_errors(&requests),
        errors => {
            summary.add_warnings([format!("{requests}, {}", count(errors, "uncaught error"))])
        }
    }

    let exposure = routes
        .as_ref()
        .map_or(Exposure::Unknown, RouteCoverage::measure_exposure);
    add_measurements(&mut summary, nodes, exposure);
    summary.add_gaps(describe_unknown_routes(nodes));
    summary.add_gaps(describe_unreadable_logs(&unreadable_logs));
    summary.add_gaps(describe_unmeasured(&unmeasured_nodes));
    if let Some(routes) = routes {
        routes.add_later_watch(&mut summary, state);
    }
    summary
}

/// Describes what clients got until a harmful release was rolled back, such as "88 errors in 4.4 s
/// on kong-1". Returns `None` if the rollback had another cause.
fn describe_rollback(round: &PlanningRound<'_>) -> Option<String> {
    let operation = round.operation;
    let code = &operation.error.as_ref()?.code;
    let changed_nodes = ReleaseTraffic::of_round(round).changed;
    if changed_nodes.is_empty() {
        return None;
    }

    let mut total = Counts::default();
    let mut release_errors = 0;
    let mut longest_ms = 0;
    let mut has_gap = false;
    for ChangedNode {
        traffic, loaded_at, ..
    } in changed_nodes.values()
    {
        // The last report of an excused node may be from long before its rollback.
        let is_excused = operation.interventions.excused.contains_key(traffic.node);
        has_gap |= is_excused || !traffic.covers(*loaded_at);
        total += traffic.history.since(*loaded_at);
        release_errors += traffic
            .report
            .errors
            .iter()
            .filter(|error| error.release == Some(operation.release))
            .map(|error| error.count)
            .sum::<u64>();
        // Reloads are listed newest first, and the newest one has rolled the release back.
        let restored_at = traffic.history.reloads().next().unwrap_or_default();
        longest_ms = longest_ms.max(restored_at.since(*loaded_at));
    }

    let harm = quantify_harm(code, total, release_errors, has_gap)?;
    let nodes: Vec<_> = changed_nodes.keys().map(|node| node.as_str()).collect();
    // Statuses are counted for whole nodes, so they include the usual errors of other routes.
    let counts_statuses = [Harm::ServerErrors.code(), Harm::Rejections.code()].contains(code);
    let scope = if counts_statuses {
        ", counting all routes"
    } else {
        ""
    };
    // After a gap, it is unknown when the harm began.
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
    } else if *code == Harm::Rejections.code() {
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
