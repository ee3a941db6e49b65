//! Words the traffic summary of an install or upgrade, such as "120 requests, no Lua errors; 2
//! probes passed".
//!
//! Each verified node reports [`AgentCounts`]: its requests, errors and probes since it loaded the
//! release. The leader's [`TrafficWatch`] adds the comparison with the time before.
//!
//! A summary is a list of `clauses`. Its `notes` repeat some of them by kind: as warnings, as
//! remarks, or as gaps, which say what was not checked.

use kctl_protocol::name::NodeId;
use kctl_protocol::plural::count;
use kctl_protocol::spec::KongRole;
use kctl_protocol::spec::Purpose;
use kctl_protocol::traffic::{LuaError, Watch as AgentCounts};
use kctl_state::state::operation::{Operation, OperationStep, StepKind, TrafficCheck};

use super::findings::Exposure;
use super::measurements::{
    add_measurements, add_unknown_routes, add_unmeasured, add_unreadable_logs,
    explain_unreadable_log,
};
use super::protocols::describe_silence;
use super::routes::RouteCoverage;
use super::{TrafficSummary, UNCHECKED};
use crate::fleet::Liveness;
use crate::round::PlanningRound;
use crate::traffic::changed_node::ChangedNode;
use crate::traffic::watch::TrafficWatch;
use crate::traffic::wave::{find_agent_counts, is_plugin_in_use, passed_waves};
use crate::traffic::{lua_errors, release};

const UNCOUNTED: &str = "requests not counted (no access log or Status API)";

/// Describes what was checked in `wave` and in the waves before it.
pub(super) fn describe_release(round: &PlanningRound<'_>, wave: &OperationStep) -> TrafficSummary {
    let policy = &round.operation.policy;
    let mut reports = Vec::new();
    let mut without_report = Vec::new();
    let waves = passed_waves(round.operation).chain([wave]);
    for (node, entry) in waves.flat_map(OperationStep::verified_nodes) {
        if round.operation.has_departed(node) {
            continue;
        }
        let is_lost = round.fleet.liveness(node, round.now) == Liveness::Lost;
        match find_agent_counts(round, node, entry) {
            Some(report) if !is_lost => reports.push((node, report)),
            _ => without_report.push(node.as_str()),
        }
    }

    let mut summary = match policy.traffic {
        TrafficCheck::Off => TrafficSummary::unchecked(UNCHECKED),
        TrafficCheck::Report | TrafficCheck::Enforce => {
            // The summary names the findings, what got worse, even if the policy ignores them.
            let needs_findings = true;
            let watch = release::build_watch(round, wave, needs_findings);
            describe_traffic(round, &watch, &reports)
        }
    };
    if !policy.probes.is_empty() {
        let probes = describe_probes(&reports);
        summary.notes.remarks.push(probes.clone());
        summary.clauses.push(probes);
    }
    if policy.is_watched() {
        summary.add_gap_on("not checked", &without_report, "no report from the agent");
    }
    if policy.bake_ms > 0 && !has_any_node_baked(round.operation, wave) {
        summary.add_gaps(["no bake (there is only one wave)".into()]);
    }
    summary
}

fn describe_traffic(
    round: &PlanningRound<'_>,
    watch: &TrafficWatch<'_>,
    reports: &[(&NodeId, &AgentCounts)],
) -> TrafficSummary {
    let names = reports.iter().map(|(node, _)| *node);
    let watched = names.clone().filter_map(|node| watch.node(node));
    let nodes: Vec<_> = watched.cloned().collect();
    let with_error_log: Vec<_> = reports
        .iter()
        .filter(|(node, _)| explain_unreadable_log(round.fleet, node).is_none())
        .map(|(_, report)| *report)
        .collect();
    // Kong may log the error of a timer without a stack, and so without a plugin.
    let (plugin_errors, timer_errors): (Vec<_>, Vec<_>) = with_error_log
        .iter()
        .flat_map(|report| &report.errors)
        .partition(|error| lua_errors::has_plugin(error));

    let routes = RouteCoverage::collect(round.state, &nodes);
    let mut summary = TrafficSummary::default();
    if routes.is_unvisited() {
        summary.add_gaps([describe_unvisited(round.operation, &routes)]);
    } else {
        let undoes_harmful_change = round.operation.policy.purpose == Purpose::Rescue;
        routes.add_requests(&mut summary, undoes_harmful_change);
    }
    if !with_error_log.is_empty() {
        let errors = describe_plugin_errors(round, &plugin_errors);
        add_node_totals(&mut summary, round, &with_error_log, &nodes, errors);
    }
    summary.add_warnings(describe_timer_errors(&timer_errors));
    add_unreadable_logs(&mut summary, round.fleet, names.clone());

    // The exposure says which requests can have run the plugin: none, if it has no configurations.
    let exposure = if watch.may_affect_routes {
        routes.measure_exposure()
    } else {
        Exposure::Unused
    };
    // The findings, then the nodes without figures, then those that cannot count by route.
    add_measurements(&mut summary, round.state, &nodes, exposure);
    add_unmeasured(&mut summary, watch, names);
    if !watch.may_affect_routes {
        return summary;
    }

    add_unknown_routes(&mut summary, &nodes);
    // Says whether the leader goes on watching the routes after the operation.
    routes.add_later_watch(&mut summary);
    // A probe helps if no request has surely run the plugin. But it speaks only HTTP.
    let would_probe_help = !routes.has_certain_requests() && !routes.has_only_stream_routes();
    if would_probe_help && could_add_probe(round, &nodes) {
        let hint = "to check the plugin with a request, use --probe";
        summary.clauses.push(hint.to_owned());
    }
    summary
}

/// Says that the plugin's routes have had no requests from clients.
fn describe_unvisited(operation: &Operation, routes: &RouteCoverage<'_>) -> String {
    let request = if operation.policy.probes.is_empty() {
        "request"
    } else {
        "client's request"
    };
    // The counts may miss requests, for example those still in the buffer of a log.
    let ran = if routes.may_lack_requests {
        "was seen to run"
    } else {
        "ran"
    };
    format!("no {request} {ran} the plugin on {}", routes.name_routes())
}

/// Whether the user gave no `--probe`, although it would have worked.
fn could_add_probe(round: &PlanningRound<'_>, nodes: &[ChangedNode<'_>]) -> bool {
    let operation = round.operation;
    // The option is suggested neither for an undo nor for a takeover of the user's own copy.
    let is_plain_install = operation.undo_to.is_none() && !operation.adopt;
    let has_proxy = nodes
        .iter()
        .filter_map(|node| round.fleet.status(node.traffic.node))
        .any(|status| status.kong.role != KongRole::ControlPlane);
    operation.policy.probes.is_empty() && is_plain_install && has_proxy
}

/// Adds all requests of the nodes, and the plugin's `errors`. In the summary, this total follows
/// the clauses that count only the requests on the plugin's routes.
fn add_node_totals(
    summary: &mut TrafficSummary,
    round: &PlanningRound<'_>,
    reports: &[&AgentCounts],
    nodes: &[ChangedNode<'_>],
    errors: Option<String>,
) {
    // An agent counts only once its node is verified, whereas routes are counted from the reload.
    // After a clause about routes, take the larger count, so that the total is not below theirs.
    let mut requests: u64 = reports.iter().filter_map(|report| report.requests).sum();
    let follows_route_clause = !summary.clauses.is_empty();
    if follows_route_clause {
        requests = requests.max(nodes.iter().map(ChangedNode::count_requests).sum());
    }

    if let Some(no_traffic) = describe_missing_traffic(round, reports, nodes, requests) {
        return match errors {
            Some(errors) => summary.add_warnings([format!("{no_traffic}, {errors}")]),
            // Without traffic, "no Lua errors" would claim a check that did not happen.
            None if summary.notes.gaps.is_empty() => summary.add_gaps([no_traffic.to_owned()]),
            // The notes already have a gap about the routes, so this is only a clause.
            None => summary.clauses.push(no_traffic.to_owned()),
        };
    }

    // A true count of 0 was handled above. Here, 0 means that some agent could not count.
    let requests = if requests == 0 {
        // Only a note here, because the text becomes part of a clause below.
        summary.notes.gaps.push(UNCOUNTED.to_owned());
        UNCOUNTED.to_owned()
    } else {
        summary.count_all_requests(requests)
    };
    match errors {
        Some(errors) => summary.add_warnings([format!("{requests}, {errors}")]),
        None => summary.add_absence_of_errors(&requests),
    }
}

/// Says that no request has run the release, if that is known.
fn describe_missing_traffic(
    round: &PlanningRound<'_>,
    reports: &[&AgentCounts],
    nodes: &[ChangedNode<'_>],
    requests: u64,
) -> Option<&'static str> {
    let steps = &round.operation.steps;
    // An undo re-creates the plugin's configurations only in its last step, `Attach`. Until then,
    // Kong runs the plugin for no request.
    if steps.iter().any(|step| step.kind == StepKind::Attach) {
        Some("no traffic seen (the configurations came back last); check with kctl status")
    } else if !is_plugin_in_use(round) {
        Some("no traffic seen (the plugin has no configurations)")
    } else if requests == 0 && reports.iter().all(|report| report.requests.is_some()) {
        Some(describe_silence(nodes))
    } else {
        None
    }
}

/// Describes the errors that did not stop the operation, if there are any.
fn describe_plugin_errors(round: &PlanningRound<'_>, errors: &[&LuaError]) -> Option<String> {
    if errors.is_empty() {
        return None;
    }
    let total = errors
        .iter()
        .map(|error| error.count)
        .fold(0, u64::saturating_add);
    let total = count(total, "error");
    let new_error = errors.iter().find(|error| {
        lua_errors::is_new_in_release(round.state, round.fleet, round.operation, error)
    });
    Some(match new_error {
        Some(error) => format!("{total}, such as {}", error.message()),
        None => format!("no new Lua errors ({total} that the former release had too)"),
    })
}

fn describe_timer_errors(errors: &[&LuaError]) -> Option<String> {
    let example = errors.first()?.message();
    let total: u64 = errors.iter().map(|error| error.count).sum();
    let total = count(total, "timer error");
    Some(format!(
        "{total} that Kong's log assigns to no plugin, such as {example}"
    ))
}

fn describe_probes(reports: &[(&NodeId, &AgentCounts)]) -> String {
    let by_node = reports.iter().map(|(_, report)| report.probes_passed);
    let passed: u64 = by_node.clone().map(u64::from).sum();
    let probes = count(passed, "probe");
    // The nodes have passed their check, so a count of 0 means that no probe could be sent.
    let nodes_without_proxy = by_node.filter(|passed| *passed == 0).count();
    if nodes_without_proxy == 0 {
        return format!("{probes} passed");
    }
    let nodes = count(nodes_without_proxy, "node");
    format!("{probes} passed, none sent on {nodes} without a proxy")
}

/// Whether `--bake` had an effect. It is the time for which a wave must stay healthy before the
/// next step, so it does not apply to the last step.
fn has_any_node_baked(operation: &Operation, current_wave: &OperationStep) -> bool {
    passed_waves(operation).any(OperationStep::has_verified_nodes)
        || (operation.has_next_step() && current_wave.has_verified_nodes())
}
