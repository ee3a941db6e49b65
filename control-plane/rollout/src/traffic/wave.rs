//! Acts on the traffic during the waves of an install or upgrade.
//!
//! - [`plan_stop`] fails the nodes on which the release does harm, or a probe has failed. Nodes
//!   stay watched until the operation ends, so harm in an earlier wave stops a later one.
//! - [`check_watches`] delays a wave until each of its nodes was watched for long enough.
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
mod plugin_use;

use kctl_core::state::batch;
use kctl_core::state::operation::{
    NodeStep, Operation, Phase, Step, StepKind, StepPhase, TrafficCheck,
};
use kctl_shared::codes::Code;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::routes::ROUTE_WATCH_MS;
use kctl_shared::traffic::{WATCH_REQUESTS, Watch};

use super::release::ReleaseTraffic;
use super::removal;
use super::verdict::finding::Harm;
use super::watch::{WatchLength, WatchProgress};
use crate::batch::waiting_on_batch;
use crate::fleet::Liveness;
use crate::round::PlanningRound;
use crate::waiting::WaitingOn;

pub(crate) use self::failures::plan_stop;
pub(super) use self::plugin_use::is_plugin_in_use;

/// Returns why the barrier after `step` waits for traffic, if it does.
pub(crate) fn check_watches(round: &PlanningRound<'_>, step: &Step) -> Option<WaitingOn> {
    // The first check applies only to the waves of a removal, and the others only to the rest.
    removal::check_watch_after_wave(round, step)
        .or_else(|| check_own_watches(round, step))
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
        if let Some(waiting) = check_own_watches(&sibling_round, sibling_step) {
            return Some(waiting);
        }
        if plan_stop(&sibling_round, sibling_step).is_some() {
            let message = format!(
                "{} is changed by the same command and fails",
                sibling.plugin
            );
            return Some(waiting_on_batch(round.operation, message));
        }
    }
    None
}

/// Returns the wait for the first node of the wave whose watch is still open.
fn check_own_watches(round: &PlanningRound<'_>, wave: &Step) -> Option<WaitingOn> {
    let operation = round.operation;
    // A user can end the wait with `kctl operation promote`.
    let is_promoted = operation.interventions.promoted == Some(operation.cursor);
    if !is_watched_wave(round, wave) || operation.policy.traffic == TrafficCheck::Off || is_promoted
    {
        return None;
    }

    let wave_watch = WaveWatch {
        round,
        traffic: ReleaseTraffic::of_round(round),
        length: choose_watch_length(round),
        is_plugin_in_use: is_plugin_in_use(round),
    };
    let plugin = &operation.plugin;
    let open_node = wave
        .verified_nodes()
        .find(|(node, entry)| wave_watch.is_open(node, entry));
    let wait_for = |node: &NodeId, entry: &NodeStep, message| WaitingOn {
        node: Some(node.clone()),
        reason: Code::WATCHING_TRAFFIC,
        message,
        since: entry.finished_at.unwrap_or(round.now),
    };
    if let Some((node, entry)) = open_node {
        let seconds = wave_watch.length.limit_ms().div_ceil(1000);
        let message = format!(
            "watching what clients get from {plugin}, for {WATCH_REQUESTS} requests or {seconds} s"
        );
        return Some(wait_for(node, entry, message));
    }

    // No node as a whole is watched any more, but a single route may need more time.
    let (node, entry) = wave_watch.find_open_route_watch(wave)?;
    let seconds = ROUTE_WATCH_MS / 1000;
    let message =
        format!("watching what clients get on the routes of {plugin}, for at most {seconds} s");
    Some(wait_for(node, entry, message))
}

/// Only the first wave with traffic needs a full watch. Later ones look for faults of single nodes.
/// The watch is also brief if the policy only reports harm.
fn choose_watch_length(round: &PlanningRound<'_>) -> WatchLength {
    let mut earlier_watches = passed_waves(round.operation)
        .flat_map(Step::verified_nodes)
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
    /// Whether the wave still waits for traffic on this node.
    fn is_open(&self, node: &NodeId, entry: &NodeStep) -> bool {
        let round = self.round;
        if round.fleet.liveness(node, round.now) == Liveness::Lost || self.is_overdue(node, entry) {
            return false;
        }
        let Some(watch) = reported_watch(round, node, entry) else {
            // After a restart of the agent or an election, the report is still to come.
            let is_report_pending = entry
                .grant
                .is_some_and(|grant| round.answer(node, grant).is_none());
            return self.is_plugin_in_use && is_report_pending;
        };
        // The agent reports no time for a node that it knows to be idle. No traffic will come.
        let Some(watched_ms) = watch.watched_ms else {
            return false;
        };

        let progress = WatchProgress {
            length: self.length,
            watched_ms,
            requests: watch.requests,
            is_plugin_in_use: self.is_plugin_in_use,
            // Peers are the nodes that this one is compared with. Their reports may be late.
            has_lagging_peer: self.traffic.has_lagging_peer(node),
        };
        let needs_more_evidence = || is_enforced(round) && self.traffic.is_harm_suspected(node);
        progress.is_open(needs_more_evidence)
    }

    /// Finds a node on which the wave still waits for requests on the plugin's routes.
    fn find_open_route_watch<'w>(&self, wave: &'w Step) -> Option<(&'w NodeId, &'w NodeStep)> {
        let round = self.round;
        if !is_enforced(round) || !self.is_plugin_in_use {
            return None;
        }
        wave.verified_nodes()
            .find(|(node, entry)| self.awaits_routes(node, entry))
    }

    fn awaits_routes(&self, node: &NodeId, entry: &NodeStep) -> bool {
        let round = self.round;
        if round.fleet.liveness(node, round.now) == Liveness::Lost {
            return false;
        }
        let Some(assessment) = self.traffic.judge(node) else {
            return false;
        };
        let length = self.traffic.choose_route_watch(&assessment);
        let watched_ms = self.measure_watched_ms(node, entry);
        // The user may have allowed some kinds of harm with `--accept`.
        let could_fail_node = |harm: Harm| !self.traffic.is_accepted(harm);
        assessment.awaits_routes(length, watched_ms, round.now, could_fail_node)
    }

    /// Whether the watch has overrun its limit by more than a node may take for its whole change.
    fn is_overdue(&self, node: &NodeId, entry: &NodeStep) -> bool {
        self.measure_watched_ms(node, entry)
            > self.round.operation.policy.node_deadline_ms + self.length.limit_ms()
    }

    /// The time since the node was verified. It starts over after an outage of Kong's database.
    fn measure_watched_ms(&self, node: &NodeId, entry: &NodeStep) -> u64 {
        let round = self.round;
        let verified_at = entry.finished_at.unwrap_or(round.now);
        let started_at = round.current_report(node).map_or(verified_at, |report| {
            verified_at.max(report.database_changed_at)
        });
        round.now.since(started_at)
    }
}

fn is_watched_wave(round: &PlanningRound<'_>, step: &Step) -> bool {
    step.kind == StepKind::Enable
        && round.operation.phase == Phase::Progressing
        && round.operation.policy.is_watched()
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
