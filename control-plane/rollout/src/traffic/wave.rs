//! Acts on the traffic during the waves of an install or upgrade.
//!
//! - [`plan_stop`] fails the nodes on which the release does harm, or a probe has failed.
//! - [`check_watches`] delays a wave until each of its nodes was watched for long enough.
//! - [`decide_unseen`] stops a first wave that faults have kept from being watched.
//!
//! A [`Watch`] is what one agent has counted since its Kong loaded the release. The [`PartWatch`]
//! compares the nodes' traffic before and after that.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod failures;
mod plugin_use;
mod unseen;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{WATCH_MS, Watch};
use kctl_state::state::batch;
use kctl_state::state::operation::{
    NodeStep, Operation, OperationStep, Phase, StepKind, StepPhase, TrafficCheck,
};

use super::node_traffic::NodeTraffic;
use super::watch::{PartWatch, WatchLength, WatchNeed, WatchProgress, WatchTime};
use super::{find_log_fault, release, removal};
use crate::batch::waiting_on_batch;
use crate::round::PlanningRound;
use crate::waiting::WaitingOn;

pub(crate) use self::failures::plan_stop;
pub(super) use self::plugin_use::is_plugin_in_use;
pub(crate) use self::unseen::{decide_unseen, needs_evidence};

/// Returns `None` unless `step` is a watched wave of an install or upgrade.
pub(crate) fn watch<'a>(round: &PlanningRound<'a>, step: &OperationStep) -> Option<PartWatch<'a>> {
    is_watched_wave(round.operation, step).then(|| release::watch(round, step))
}

/// Returns why the end of `step` waits for traffic, if it does.
pub(crate) fn check_watches(
    round: &PlanningRound<'_>,
    watch: Option<&PartWatch<'_>>,
    step: &OperationStep,
) -> Option<WaitingOn> {
    if step.kind == StepKind::Disable {
        return removal::check_watch_after_wave(round, step);
    }
    check_wave(round, watch?, step).or_else(|| check_batch(round))
}

/// The operations of a batch roll back together, which is impossible once one of them has ended. So
/// the wave waits while another one is still watched or about to fail.
fn check_batch(round: &PlanningRound<'_>) -> Option<WaitingOn> {
    batch::siblings(round.state, round.operation).find_map(|other| {
        let other_round = PlanningRound {
            operation: other,
            ..*round
        };
        let wave = other.current_step()?;
        let watch = watch(&other_round, wave)?;
        if let Some(waiting) = check_wave(&other_round, &watch, wave) {
            return Some(waiting);
        }
        let is_failing = plan_stop(&other_round, &watch, wave).is_some();
        let message = format!("{} is changed by the same command and fails", other.plugin);
        is_failing.then(|| waiting_on_batch(round.operation, message))
    })
}

/// Returns the wait for a node of the wave, or for requests on the plugin's routes.
fn check_wave(
    round: &PlanningRound<'_>,
    watch: &PartWatch<'_>,
    wave: &OperationStep,
) -> Option<WaitingOn> {
    // A user can end the wait with `kctl operation promote`.
    if round.operation.policy.traffic == TrafficCheck::Off || round.operation.is_promoted() {
        return None;
    }
    let length = choose_watch_length(round);
    let mut waits = Vec::new();
    let mut nodes = Vec::new();
    let mut last_start = None;
    for (node, entry) in wave.verified_nodes() {
        if unseen::is_down(round, node) {
            continue;
        }
        let started_at = find_watch_start(round, node, entry);
        let time = measure_time(watch, node, started_at);
        if let Some(need) = find_need_on_node(round, watch, node, entry, length, time) {
            waits.push((need, node, time));
        }
        nodes.extend(watch.node(node));
        last_start = last_start.max(Some((started_at, node)));
    }

    let (started_at, last_node) = last_start?;
    let time = measure_time(watch, last_node, started_at);
    let mut of_earlier_waves = Vec::from_iter(&watch.nodes);
    of_earlier_waves.retain(|node| !wave.nodes.contains_key(node.traffic.node));
    if let Some(need) = watch.find_need_on_routes(&nodes, &of_earlier_waves, length, time) {
        waits.push((need, last_node, time));
    }
    let (need, node, time) = waits.iter().max_by_key(|(need, ..)| need)?;
    Some(time.wait_for(need, Some(node)))
}

/// A watch starts when the node is verified. It starts again after an outage of Kong's database, and
/// after a gap in the node's counts.
fn find_watch_start(round: &PlanningRound<'_>, node: &NodeId, entry: &NodeStep) -> Timestamp {
    let verified_at = entry.finished_at.unwrap_or(round.now);
    let Some(report) = round.current_report(node) else {
        return verified_at;
    };
    let start = verified_at.max(report.database_changed_at);
    if Mutant::RestartForgetsChange.is_planted() {
        return start;
    }
    NodeTraffic::of(round.fleet, node).map_or(start, |traffic| start.max(traffic.complete_since()))
}

/// The time in which a node is silent does not count as watched.
fn measure_time(watch: &PartWatch<'_>, node: &NodeId, started_at: Timestamp) -> WatchTime {
    WatchTime {
        now: watch.now.min(watch.fleet.last_seen(node)),
        ..watch.time_since(started_at)
    }
}

/// Only the first wave with traffic needs a full watch. Later ones look for faults of single nodes.
/// The watch is also brief if the policy only reports harm.
fn choose_watch_length(round: &PlanningRound<'_>) -> WatchLength {
    let mut earlier_watches = passed_waves(round.operation)
        .flat_map(OperationStep::verified_nodes)
        .filter(|(node, _)| find_log_fault(round.fleet, node).is_none())
        .filter_map(|(node, entry)| reported_watch(round, node, entry));
    // `requests` is `None` if the agent cannot count them.
    let may_have_had_requests = |watch: &Watch| watch.requests != Some(0);
    if round.operation.policy.traffic == TrafficCheck::Report
        || earlier_watches.any(may_have_had_requests)
    {
        WatchLength::Brief
    } else {
        WatchLength::Full
    }
}

fn find_need_on_node(
    round: &PlanningRound<'_>,
    watch: &PartWatch<'_>,
    name: &NodeId,
    entry: &NodeStep,
    length: WatchLength,
    time: WatchTime,
) -> Option<WatchNeed> {
    if time.watched_ms() > round.operation.policy.node_deadline_ms + WATCH_MS {
        return None;
    }
    let Some(reported) = reported_watch(round, name, entry) else {
        // After a restart of the agent or an election, the report is still to come.
        let is_report_pending = round.answer(name, entry.grant?).is_none();
        return (watch.has_routes && is_report_pending).then_some(WatchNeed::Requests);
    };
    if time.is_over() {
        return None;
    }
    let node = watch.node(name);
    let is_first_watch = length == WatchLength::Full && watch.has_routes;
    if is_first_watch && node.is_some_and(|node| node.needs_requests_after_gap(time.watched_ms())) {
        return Some(WatchNeed::Requests);
    }
    let progress = WatchProgress {
        length,
        counts_by_route: node.is_some_and(|node| node.counts_by_route()),
        // The agent reports no time for a node that it knows to be idle. No traffic will come.
        watched_ms: reported.watched_ms?,
        requests: reported.requests,
        is_plugin_in_use: watch.has_routes,
        has_lagging_peer: node.is_some_and(|node| node.has_lagging_peer),
    };
    let mut findings = node.iter().flat_map(|node| &node.findings);
    let is_harm_suspected =
        findings.any(|finding| finding.awaits_node() && watch.stops_for(finding.harm));
    progress.find_need(watch.is_enforced && is_harm_suspected)
}

fn is_watched_wave(operation: &Operation, step: &OperationStep) -> bool {
    step.kind == StepKind::Enable
        && operation.phase == Phase::Progressing
        && operation.policy.is_watched()
}

/// Whether harm fails nodes, rather than being only reported.
pub(super) fn is_enforced(operation: &Operation) -> bool {
    operation.policy.traffic == TrafficCheck::Enforce && !Mutant::HarmIgnored.is_planted()
}

pub(super) fn passed_waves(operation: &Operation) -> impl Iterator<Item = &OperationStep> {
    let waves = operation.steps_of(StepKind::Enable);
    waves.filter(|wave| wave.phase == StepPhase::Done)
}

/// The watch that the node's agent reports for this step. One with another grant belongs to
/// another change.
pub(super) fn reported_watch<'a>(
    round: &PlanningRound<'a>,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<&'a Watch> {
    let traffic = round.current_report(node)?.status.traffic.as_ref()?;
    traffic
        .watches
        .get(&round.operation.plugin)
        .filter(|watch| Some(watch.grant) == entry.grant)
}
