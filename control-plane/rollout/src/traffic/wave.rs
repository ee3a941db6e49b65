//! Acts on the traffic during the waves of an install or upgrade.
//!
//! - [`plan_stop`] fails the nodes on which the release does harm, or a probe has failed. Nodes
//!   stay watched until the operation ends, so harm in an earlier wave stops a later one.
//! - [`check_watches`] delays a wave until each of its nodes was watched for long enough.
//! - [`evaluate_gate`] stops a first wave that faults have kept from being watched.
//!
//! A *wave* is a batch of nodes that load the release together. A node's *watch* is what its agent
//! has counted since then: requests, Lua errors, and the user's test requests (*probes*).
//!
//! A node is *verified* once its agent has proved that Kong loaded the release. *Harm* is what the
//! release then does to clients, such as errors, crashes or slow answers. It counts as an ordinary
//! failure of the node. A wave ends at its *barrier*, the check that lets the next wave begin.
//!
//! A [`PlanningRound`] is the input for planning one operation: the state, the agents' reports and
//! the time.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod failures;
mod judged;
mod plugin_use;
mod unseen;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{WATCH_MS, Watch};
use kctl_state::state::batch;
use kctl_state::state::operation::{
    NodeStep, Operation, Phase, Step, StepKind, StepPhase, TrafficCheck,
};

use super::judged_node::{JudgedNode, find_need_on_routes};
use super::node_traffic::NodeTraffic;
use super::release::ReleaseTraffic;
use super::verdict::finding::Harm;
use super::watch::{Need, WatchLength, WatchProgress, WatchTime};
use super::{find_log_fault, removal};
use crate::batch::waiting_on_batch;
use crate::round::PlanningRound;
use crate::waiting::WaitingOn;

pub(crate) use self::failures::plan_stop;
pub(crate) use self::judged::JudgedWaves;
pub(super) use self::plugin_use::is_plugin_in_use;
pub(crate) use self::unseen::{evaluate_gate, needs_evidence};

/// Returns why the barrier after `step` waits for traffic, if it does.
pub(crate) fn check_watches(
    round: &PlanningRound<'_>,
    judged: Option<JudgedWaves<'_>>,
    step: &Step,
) -> Option<WaitingOn> {
    // The first check applies only to the waves of a removal, and the others only to the rest.
    removal::check_watch_after_wave(round, step)
        .or_else(|| check_own_watches(round, judged?, step))
        .or_else(|| check_sibling_watches(round, step))
}

/// Returns why the wave waits for a *sibling*, another operation that the same command started.
///
/// Siblings roll back together, which is impossible once one of them has ended. So the wave waits
/// while a sibling is still watched or about to fail.
fn check_sibling_watches(round: &PlanningRound<'_>, step: &Step) -> Option<WaitingOn> {
    if !is_watched_wave(round, step) {
        return None;
    }
    for sibling in batch::siblings(round.state, round.operation) {
        let Some(sibling_step) = sibling.current_step() else {
            continue;
        };
        let sibling_round = PlanningRound {
            operation: sibling,
            waiting: Vec::new(),
            ..*round
        };
        let Some(judged) = JudgedWaves::of(&sibling_round, sibling_step) else {
            continue;
        };
        let is_failing = plan_stop(&sibling_round, &judged, sibling_step).is_some();
        if let Some(waiting) = check_own_watches(&sibling_round, judged, sibling_step) {
            return Some(waiting);
        }
        if is_failing {
            let message = format!(
                "{} is changed by the same command and fails",
                sibling.plugin
            );
            return Some(waiting_on_batch(round.operation, message));
        }
    }
    None
}

/// Returns the wait for a node of the wave, or for requests on the plugin's routes.
fn check_own_watches<'a>(
    round: &'a PlanningRound<'a>,
    judged: JudgedWaves<'a>,
    wave: &Step,
) -> Option<WaitingOn> {
    let operation = round.operation;
    // A user can end the wait with `kctl operation promote`.
    if operation.policy.traffic == TrafficCheck::Off || is_promoted(operation) {
        return None;
    }

    let JudgedWaves { traffic, mut nodes } = judged;
    let wave_watch = WaveWatch {
        round,
        traffic,
        length: choose_watch_length(round),
        is_plugin_in_use: is_plugin_in_use(round),
    };

    let mut waits = Vec::new();
    let mut judged_nodes = Vec::new();
    let mut last_start = None;
    for (node, entry) in wave.verified_nodes() {
        if unseen::is_away(round, node) {
            continue;
        }
        let started_at = find_watch_start(round, node, entry);
        let time = measure_watch(round, node, started_at);
        // If harm is only reported, the node has not been judged yet.
        let judged = nodes
            .remove(node)
            .or_else(|| wave_watch.traffic.judge(node));
        if let Some(need) = wave_watch.find_need_on_node(node, entry, judged.as_ref(), time) {
            waits.push((need, node, time));
        }
        judged_nodes.extend(judged);
        last_start = last_start.max(Some((started_at, node)));
    }

    let (started_at, last_node) = last_start?;
    let time = measure_watch(round, last_node, started_at);
    if let Some(need) = wave_watch.find_need_on_routes(&judged_nodes, time) {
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
fn measure_watch(round: &PlanningRound<'_>, node: &NodeId, started_at: Timestamp) -> WatchTime {
    WatchTime::of_operation(round, started_at).up_to(round.fleet.last_seen(node))
}

/// Only the first wave with traffic needs a full watch. Later ones look for faults of single nodes.
/// The watch is also brief if the policy only reports harm.
fn choose_watch_length(round: &PlanningRound<'_>) -> WatchLength {
    let mut earlier_watches = passed_waves(round.operation)
        .flat_map(Step::verified_nodes)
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

/// What the watches of all nodes of a wave have in common.
struct WaveWatch<'a> {
    round: &'a PlanningRound<'a>,
    traffic: ReleaseTraffic<'a>,
    length: WatchLength,
    is_plugin_in_use: bool,
}

impl WaveWatch<'_> {
    fn find_need_on_node(
        &self,
        node: &NodeId,
        entry: &NodeStep,
        judged: Option<&JudgedNode<'_>>,
        time: WatchTime,
    ) -> Option<Need> {
        let round = self.round;
        let is_overdue = time.watched_ms() > round.operation.policy.node_deadline_ms + WATCH_MS;
        if is_overdue {
            return None;
        }
        let Some(watch) = reported_watch(round, node, entry) else {
            // After a restart of the agent or an election, the report is still to come.
            let is_report_pending = entry
                .grant
                .is_some_and(|grant| round.answer(node, grant).is_none());
            return (self.is_plugin_in_use && is_report_pending).then_some(Need::Requests);
        };
        if time.is_over() {
            return None;
        }
        let is_first_watch = self.length == WatchLength::Full && self.is_plugin_in_use;
        if is_first_watch && judged.is_some_and(|judged| judged.needs_requests_after_gap(time)) {
            return Some(Need::Requests);
        }
        // The agent reports no time for a node that it knows to be idle. No traffic will come.
        let watched_ms = watch.watched_ms?;
        let progress = WatchProgress {
            length: self.length,
            counts_by_route: judged.is_some_and(JudgedNode::counts_by_route),
            watched_ms,
            requests: watch.requests,
            is_plugin_in_use: self.is_plugin_in_use,
            // Peers are the nodes that this one is compared with. Their reports may be late.
            has_lagging_peer: self.traffic.has_lagging_peer(node),
        };
        let is_harm_suspected = judged.is_some_and(|judged| self.traffic.is_harm_suspected(judged));
        progress.find_need(is_enforced(round) && is_harm_suspected)
    }

    fn find_need_on_routes(&self, nodes: &[JudgedNode<'_>], time: WatchTime) -> Option<Need> {
        if !is_enforced(self.round) || !self.is_plugin_in_use || time.is_over() {
            return None;
        }
        let earlier = self.traffic.list_nodes_of_earlier_waves();
        // The user may have allowed some kinds of harm with `--accept`.
        let could_fail_node = |harm: Harm| !self.traffic.is_accepted(harm);
        find_need_on_routes(
            self.round.state,
            nodes,
            &earlier,
            self.length,
            time,
            could_fail_node,
        )
    }
}

fn is_watched_wave(round: &PlanningRound<'_>, step: &Step) -> bool {
    step.kind == StepKind::Enable
        && round.operation.phase == Phase::Progressing
        && round.operation.policy.is_watched()
}

fn is_promoted(operation: &Operation) -> bool {
    operation.interventions.promoted == Some(operation.cursor)
}

/// Whether harm fails nodes, rather than being only reported.
fn is_enforced(round: &PlanningRound<'_>) -> bool {
    round.operation.policy.traffic == TrafficCheck::Enforce && !Mutant::HarmIgnored.is_planted()
}

pub(super) fn passed_waves(operation: &Operation) -> impl Iterator<Item = &Step> {
    operation
        .steps
        .iter()
        .filter(|step| step.kind == StepKind::Enable && step.phase == StepPhase::Done)
}

/// The watch that the node's agent reports for this step. The *grant* identifies the leader's order
/// to the node, so a watch with another grant belongs to another change.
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
