//! Words the traffic summary of an install or upgrade.
//!
//! Its source is the [`Watch`] of each verified node: the requests, errors and probes that the
//! agent has counted since it loaded the release. *Probes* are the agent's own test requests. A
//! node is *judged* if it also reports a timeline, which shows its traffic before and after the
//! change.
//!
//! The summary is a list of clauses, such as "120 requests, no Lua errors; 2 probes passed".

use kctl_protocol::attention::join_names;
use kctl_protocol::level::Level;
use kctl_protocol::name::NodeId;
use kctl_protocol::plural::count;
use kctl_protocol::spec::KongRole;
use kctl_protocol::spec::Purpose;
use kctl_protocol::traffic::{LuaError, Watch};
use kctl_state::state::operation::{Operation, Step, StepKind, TrafficCheck};

use super::findings::Exposure;
use super::measurements::{
    UnreadableLog, add_measurements, describe_unknown_routes, describe_unmeasured,
    describe_unreadable_logs,
};
use super::protocols::describe_silence;
use super::routes::{Baseline, RouteCoverage};
use super::{OLDER_MEMBER, TrafficSummary, UNCHECKED};
use crate::fleet::Liveness;
use crate::round::PlanningRound;
use crate::traffic::judged_node::JudgedNode;
use crate::traffic::release::ReleaseTraffic;
use crate::traffic::wave::{is_plugin_in_use, passed_waves, reported_watch};
use crate::traffic::{lua_errors, traffic_report};

const UNCOUNTED: &str = "requests not counted (no access log or Status API)";

/// Describes what was checked in `wave` and in the waves before it.
pub(super) fn describe_release(round: &PlanningRound<'_>, wave: &Step) -> TrafficSummary {
    let policy = &round.operation.policy;
    let coverage = Coverage::collect(round, wave);

    let mut summary = match policy.traffic {
        // Below this level, a member of the control plane is too old to check traffic.
        TrafficCheck::Off if round.state.feature_level < Level::THREE => {
            TrafficSummary::unchecked(OLDER_MEMBER)
        }
        TrafficCheck::Off => TrafficSummary::unchecked(UNCHECKED),
        TrafficCheck::Report | TrafficCheck::Enforce => describe_traffic(round, &coverage),
    };
    if !policy.probes.is_empty() {
        let probes = describe_probes(&coverage.watches);
        summary.notes.remarks.push(probes.clone());
        summary.clauses.push(probes);
    }
    if policy.is_watched() && !coverage.unwatched_nodes.is_empty() {
        let nodes = join_names(&coverage.unwatched_nodes);
        summary.add_gaps([format!("not checked on {nodes} (no report from the agent)")]);
    }
    if policy.bake_ms > 0 && !has_any_node_baked(round.operation, wave) {
        summary.add_gaps(["no bake (there is only one wave)".into()]);
    }
    summary
}

/// The verified nodes, grouped by how much their agents could observe.
#[derive(Default)]
struct Coverage<'a> {
    watched_nodes: Vec<&'a NodeId>,
    unwatched_nodes: Vec<&'a str>,
    watches: Vec<&'a Watch>,
    /// Those of `watches` whose node has a readable error log.
    watches_with_log: Vec<&'a Watch>,
    unreadable_logs: Vec<UnreadableLog<'a>>,
}

impl<'a> Coverage<'a> {
    fn collect(round: &PlanningRound<'a>, wave: &'a Step) -> Self {
        let mut coverage = Self::default();
        let waves = passed_waves(round.operation).chain([wave]);
        for (node, entry) in waves.flat_map(Step::verified_nodes) {
            if round.operation.has_departed(node) {
                continue;
            }
            let is_lost = round.fleet.liveness(node, round.now) == Liveness::Lost;
            match reported_watch(round, node, entry) {
                Some(watch) if !is_lost => coverage.add_watch(round, node, watch),
                _ => coverage.unwatched_nodes.push(node.as_str()),
            }
        }
        coverage
    }

    fn add_watch(&mut self, round: &PlanningRound<'a>, node: &'a NodeId, watch: &'a Watch) {
        self.watched_nodes.push(node);
        self.watches.push(watch);
        match traffic_report(round.fleet, node).and_then(|report| UnreadableLog::of(node, report)) {
            Some(log) => self.unreadable_logs.push(log),
            None => self.watches_with_log.push(watch),
        }
    }
}

fn describe_traffic(round: &PlanningRound<'_>, coverage: &Coverage<'_>) -> TrafficSummary {
    let watches = &coverage.watches_with_log;
    // Kong may log the error of a timer without a stack, and so without a plugin.
    let (plugin_errors, timer_errors): (Vec<_>, Vec<_>) = watches
        .iter()
        .flat_map(|watch| &watch.errors)
        .partition(|error| lua_errors::has_plugin(error));

    let (judged_nodes, unmeasured_nodes) = judge_nodes(round, &coverage.watched_nodes);
    let routes = RouteCoverage::collect(round.state, &judged_nodes);
    let baseline = match round.operation.policy.purpose {
        Purpose::Rescue => Baseline::Harmed,
        _ => Baseline::Usual,
    };
    let mut summary = TrafficSummary::default();
    match &routes {
        Some(routes) if routes.is_unvisited() => {
            summary.add_gaps([describe_unvisited(round.operation, routes)])
        }
        Some(routes) => routes.add_requests(&mut summary, baseline),
        None => {}
    }
    if !watches.is_empty() {
        let errors = describe_plugin_errors(round, &plugin_errors);
        add_whole_nodes(&mut summary, round, watches, &judged_nodes, errors);
    }
    summary.add_warnings(describe_timer_errors(&timer_errors));
    summary.add_gaps(describe_unreadable_logs(&coverage.unreadable_logs));

    let exposure = if is_plugin_in_use(round) {
        routes
            .as_ref()
            .map_or(Exposure::Unknown, RouteCoverage::measure_exposure)
    } else {
        Exposure::Unused
    };
    add_measurements(&mut summary, &judged_nodes, exposure);
    summary.add_gaps(describe_unmeasured(&unmeasured_nodes));
    if !is_plugin_in_use(round) {
        return summary;
    }

    summary.add_gaps(describe_unknown_routes(&judged_nodes));
    if let Some(routes) = &routes {
        routes.add_later_watch(&mut summary, round.state);
    }
    // A probe speaks only HTTP.
    let can_probe_reach = !routes
        .as_ref()
        .is_some_and(RouteCoverage::has_only_stream_routes);
    let has_plugin_run = routes.is_some_and(|routes| routes.has_certain_requests());
    if !has_plugin_run && can_probe_reach && could_add_probe(round, &judged_nodes) {
        summary
            .clauses
            .push("to check the plugin with a request, use --probe".to_owned());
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
    let ran = if routes.may_lack_requests {
        "was seen to run"
    } else {
        "ran"
    };
    format!("no {request} {ran} the plugin on {}", routes.name_routes())
}

/// Whether the user gave no `--probe`, although it would have worked.
fn could_add_probe(round: &PlanningRound<'_>, nodes: &[JudgedNode<'_>]) -> bool {
    let operation = round.operation;
    // The option is suggested neither for an undo nor for a takeover of the user's own copy.
    let is_plain_install = operation.undo_to.is_none() && !operation.adopt;
    let has_proxy = nodes
        .iter()
        .filter_map(|node| round.fleet.status(node.traffic.node))
        .any(|status| status.kong.role != KongRole::ControlPlane);
    operation.policy.probes.is_empty() && is_plain_install && has_proxy
}

/// Adds all requests of the nodes, and the plugin's `errors`. In the summary, this total follows the
/// clauses that count only the requests on the plugin's routes.
fn add_whole_nodes(
    summary: &mut TrafficSummary,
    round: &PlanningRound<'_>,
    watches: &[&Watch],
    judged_nodes: &[JudgedNode<'_>],
    errors: Option<String>,
) {
    // A watch begins only once the node is verified, whereas routes are counted from the reload.
    // Take the larger count, so that the total is not below that of the routes.
    let watched: u64 = watches.iter().filter_map(|watch| watch.requests).sum();
    let requests = if summary.clauses.is_empty() {
        watched
    } else {
        watched.max(judged_nodes.iter().map(JudgedNode::count_requests).sum())
    };

    if let Some(no_traffic) = describe_missing_traffic(round, watches, judged_nodes, requests) {
        return match errors {
            Some(errors) => summary.add_warnings([format!("{no_traffic}, {errors}")]),
            // Without traffic, "no Lua errors" would claim a check that did not happen.
            None if summary.notes.gaps.is_empty() => summary.add_gaps([no_traffic.to_owned()]),
            // The gap about the routes has said enough.
            None => summary.clauses.push(no_traffic.to_owned()),
        };
    }

    // A true count of 0 was handled above. Here, 0 means that some agent could not count.
    let requests = if requests == 0 {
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
    watches: &[&Watch],
    judged_nodes: &[JudgedNode<'_>],
    requests: u64,
) -> Option<&'static str> {
    let steps = &round.operation.steps;
    // An undo re-creates the plugin's configurations only in its last step, `Attach`. Until then,
    // Kong runs the plugin for no request.
    if steps.iter().any(|step| step.kind == StepKind::Attach) {
        Some("no traffic seen (the configurations came back last); check with kctl status")
    } else if !is_plugin_in_use(round) {
        Some("no traffic seen (the plugin has no configurations)")
    } else if requests == 0 && watches.iter().all(|watch| watch.requests.is_some()) {
        Some(describe_silence(judged_nodes))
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
    let new_error = errors
        .iter()
        .find(|error| lua_errors::is_new_in_release(round, error));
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

/// Returns the nodes that can be judged, and the names of the others.
fn judge_nodes<'a>(
    round: &PlanningRound<'a>,
    nodes: &[&'a NodeId],
) -> (Vec<JudgedNode<'a>>, Vec<&'a str>) {
    let release = ReleaseTraffic::of_round(round);
    let mut judged_nodes = Vec::new();
    let mut unmeasured_nodes = Vec::new();
    for node in nodes {
        match release.judge(node) {
            Some(judged) => judged_nodes.push(judged),
            // Older agents report a watch, but no timeline.
            None => unmeasured_nodes.push(node.as_str()),
        }
    }
    (judged_nodes, unmeasured_nodes)
}

fn describe_probes(watches: &[&Watch]) -> String {
    let passed: u64 = watches
        .iter()
        .map(|watch| u64::from(watch.probes_passed))
        .sum();
    let probes = count(passed, "probe");
    // The nodes have passed their check, so a count of 0 means that no probe could be sent.
    let nodes_without_proxy = watches
        .iter()
        .filter(|watch| watch.probes_passed == 0)
        .count();
    if nodes_without_proxy == 0 {
        return format!("{probes} passed");
    }
    let nodes = count(nodes_without_proxy, "node");
    format!("{probes} passed, none sent on {nodes} without a proxy")
}

/// Whether `--bake` had an effect. It is the time for which a wave must stay healthy before the
/// next step, so it does not apply to the last step.
fn has_any_node_baked(operation: &Operation, current_wave: &Step) -> bool {
    let has_next_step = operation.cursor + 1 < operation.steps.len();
    passed_waves(operation).any(Step::has_verified_nodes)
        || (has_next_step && current_wave.has_verified_nodes())
}
