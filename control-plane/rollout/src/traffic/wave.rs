//! Acts on the traffic during the waves of an install or upgrade.
//!
//! - [`plan_stop`] fails the nodes on which the release does harm, or a probe has failed.
//! - [`check_watches`] delays a wave until each of its nodes was watched for long enough.
//! - [`decide_unseen`] stops a first wave whose traffic no agent could see.
//!
//! All rest on the leader's [`TrafficWatch`], which compares each node's traffic before and after
//! its Kong loaded the release. Each agent also reports plain [`AgentCounts`] since that moment.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod failures;
mod plugin_use;
mod unseen;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{WATCH_MS, Watch as AgentCounts};
use kctl_state::state::operation::{
    NodeStep, Operation, OperationStep, Phase, StepKind, StepPhase, TrafficCheck,
};

use super::node_traffic::NodeTraffic;
use super::watch::{Awaited, TrafficWatch, WatchLength, WatchProgress, WatchTime};
use super::{find_log_fault, orphans, release, removal};
use crate::batch::waiting_on_batch;
use crate::round::PlanningRound;
use crate::waiting::WaitingOn;

pub(crate) use self::failures::plan_stop;
pub(super) use self::plugin_use::is_plugin_in_use;
pub(crate) use self::unseen::{decide_unseen, needs_evidence};

/// Returns `None` unless `step` is a watched wave of an install or upgrade.
pub(crate) fn build_watch<'a>(
    round: &PlanningRound<'a>,
    step: &OperationStep,
) -> Option<TrafficWatch<'a>> {
    let needs_findings = is_enforced(round.operation);
    is_watched_wave(round.operation, step)
        .then(|| release::build_watch(round, step, needs_findings))
}

/// Returns why the end of `step` waits for traffic, if it does. `watch` is from [`build_watch`].
pub(crate) fn check_watches(
    round: &PlanningRound<'_>,
    watch: Option<&TrafficWatch<'_>>,
    step: &OperationStep,
) -> Option<WaitingOn> {
    // A wave of a removal has rules of its own.
    if step.kind == StepKind::Disable {
        return removal::check_watch_after_wave(round, step);
    }
    check_wave(round, watch?, step).or_else(|| check_batch(round))
}

/// The operations of one command, a batch, roll back together. That is impossible once one of them
/// has ended, so the wave waits while another one still waits for traffic or is about to fail.
fn check_batch(round: &PlanningRound<'_>) -> Option<WaitingOn> {
    round.siblings().find_map(|other_round| {
        let other = other_round.operation;
        let wave = other.current_step()?;
        let watch = build_watch(&other_round, wave)?;
        if let Some(waiting) = check_wave(&other_round, &watch, wave) {
            return Some(waiting);
        }
        let is_failing = plan_stop(&other_round, &watch, wave).is_some();
        let message = format!("{} is changed by the same command and fails", other.plugin);
        is_failing.then(|| waiting_on_batch(round.operation, message))
    })
}

/// Returns why the wave waits: for one of its verified nodes, which have proved that they run the
/// release, or for requests on the plugin's routes.
fn check_wave(
    round: &PlanningRound<'_>,
    watch: &TrafficWatch<'_>,
    wave: &OperationStep,
) -> Option<WaitingOn> {
    // A user can end the wait with `kctl operation promote`.
    if round.operation.policy.traffic == TrafficCheck::Off || round.operation.is_promoted() {
        return None;
    }
    if let Some(waiting) = watch.check_rivals().or_else(|| check_orphans(round, watch)) {
        return Some(waiting);
    }
    let length = choose_watch_length(round);
    let mut waits = Vec::new();
    let mut of_wave = Vec::new();
    let mut last_start = None;
    for (node, entry) in wave.verified_nodes() {
        if unseen::is_down(round, node) {
            continue;
        }
        let started_at = find_watch_start(round, node, entry);
        let time = measure_watched_time(watch, node, started_at);
        if let Some(awaited) = find_awaited_on_node(round, watch, node, entry, length, time) {
            waits.push((awaited, node, time));
        }
        of_wave.extend(watch.node(node));
        last_start = last_start.max(Some((started_at, node)));
    }

    // The routes are judged on all nodes together, so their time runs from the latest start.
    let (started_at, last_node) = last_start?;
    let time = measure_watched_time(watch, last_node, started_at);
    let mut of_earlier = Vec::from_iter(&watch.nodes);
    of_earlier.retain(|node| !wave.nodes.contains_key(node.traffic.node));
    if let Some(awaited) = watch.find_awaited_on_routes(&of_wave, &of_earlier, length, time) {
        waits.push((awaited, last_node, time));
    }
    // The user sees one reason. `Awaited` sorts the most specific one last.
    let (awaited, node, time) = waits.iter().max_by_key(|(awaited, ..)| awaited)?;
    Some(time.wait_for(awaited, Some(node)))
}

/// Only the last wave waits for the routes of lost nodes, because new pods join that wave.
fn check_orphans(round: &PlanningRound<'_>, watch: &TrafficWatch<'_>) -> Option<WaitingOn> {
    let operation = round.operation;
    let mut later_steps = operation.steps.iter().skip(operation.cursor + 1);
    if !watch.is_enforced || later_steps.any(|step| step.kind == StepKind::Enable) {
        return None;
    }
    // A machine that is down fails at its deadline, or a person has excused it.
    if !operation.has_ephemeral_nodes() {
        return None;
    }
    orphans::check(watch, operation.created_at)
}

/// The time on a node runs from its verification. It starts again after an outage of Kong's
/// database, and after a gap in the node's counts, such as a restart of its agent.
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

/// The time from `started_at` until the leader last heard from the node, with the watch's limit.
fn measure_watched_time(
    watch: &TrafficWatch<'_>,
    node: &NodeId,
    started_at: Timestamp,
) -> WatchTime {
    WatchTime {
        now: watch.now.min(watch.fleet.last_seen(node)),
        ..watch.time_since(started_at)
    }
}

/// Only the first wave with traffic needs a full watch. Later ones look for faults of single nodes.
/// The watch is also brief if the policy only reports harm.
fn choose_watch_length(round: &PlanningRound<'_>) -> WatchLength {
    // A node whose logs a fault hides, such as a full disk, has shown nothing. If an agent merely
    // cannot count (`requests` is `None`), assume that there were requests.
    let had_traffic = passed_waves(round.operation)
        .flat_map(OperationStep::verified_nodes)
        .filter(|(node, _)| find_log_fault(round.fleet, node).is_none())
        .filter_map(|(node, entry)| find_agent_counts(round, node, entry))
        .any(|counts| counts.requests != Some(0));
    if had_traffic || round.operation.policy.traffic == TrafficCheck::Report {
        WatchLength::Brief
    } else {
        WatchLength::Full
    }
}

/// Returns what the wave still waits for on one node: first its agent's counts, then traffic.
fn find_awaited_on_node(
    round: &PlanningRound<'_>,
    watch: &TrafficWatch<'_>,
    name: &NodeId,
    entry: &NodeStep,
    length: WatchLength,
    time: WatchTime,
) -> Option<Awaited> {
    // Even a node that never reports its counts holds up the wave only for a limited time.
    if time.watched_ms() > round.operation.policy.node_deadline_ms + WATCH_MS {
        return None;
    }
    match find_agent_counts(round, name, entry) {
        // The time limit of the watch has passed, so stop waiting for traffic.
        Some(_) if time.is_over() => None,
        Some(counts) => find_awaited_traffic(watch, name, counts, length, time),
        None => {
            // After a restart of the agent or an election, its report on this wave is still to
            // come. If the report is there but has no counts, waiting would not help.
            let report_on_wave = round.answer(name, entry.grant?);
            (watch.may_affect_routes && report_on_wave.is_none()).then_some(Awaited::Requests)
        }
    }
}

/// Returns the traffic that is still missing on a node whose agent has reported `counts`.
fn find_awaited_traffic(
    watch: &TrafficWatch<'_>,
    name: &NodeId,
    counts: &AgentCounts,
    length: WatchLength,
    time: WatchTime,
) -> Option<Awaited> {
    let node = watch.node(name);
    // After a gap in its counts, a node may only seem idle. So this comes before the idle case.
    let is_resuming = node.is_some_and(|node| node.needs_requests_after_gap(time.watched_ms()));
    if is_resuming && length == WatchLength::Full && watch.may_affect_routes {
        return Some(Awaited::Requests);
    }
    // The agent reports no time for a node that it knows to be idle. No traffic will come.
    let watched_ms = counts.watched_ms?;

    let progress = WatchProgress {
        length,
        counts_by_route: node.is_some_and(|node| node.counts_by_route()),
        watched_ms,
        requests: counts.requests,
        is_plugin_in_use: watch.may_affect_routes,
        // Such a peer, a node that this one is compared with, has yet to report on the whole time.
        has_lagging_peer: node.is_some_and(|node| node.has_lagging_peer),
    };
    // A finding is something that may have become worse. It `awaits_node` if it is still unproved
    // and more time can settle it. Wait for that only if the proof would stop the release.
    let mut findings = node.iter().flat_map(|node| &node.findings);
    let is_harm_suspected =
        findings.any(|finding| finding.awaits_node() && watch.stops_for(finding.harm));
    progress.find_awaited(watch.is_enforced && is_harm_suspected)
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

/// What the node's agent has counted for this wave. Counts that quote another grant (the log
/// position that let the node act) belong to another change.
pub(super) fn find_agent_counts<'a>(
    round: &PlanningRound<'a>,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<&'a AgentCounts> {
    let traffic = round.current_report(node)?.status.traffic.as_ref()?;
    traffic
        .watches
        .get(&round.operation.plugin)
        .filter(|counts| Some(counts.grant) == entry.grant)
}
