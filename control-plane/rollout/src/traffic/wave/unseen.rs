//! Stops the first wave with traffic if faults have kept all its nodes from being watched.
//!
//! A node is *away* while its agent or its Kong does not run. The wave then waits as it does for any
//! unhealthy node, even if no step follows. A node is *blind* while a fault hides its logs. That
//! lasts until a person acts, so the operation pauses, unless a probe has passed.

use kctl_protocol::codes::Code;
use kctl_protocol::level::Level;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, KongState};
use kctl_state::state::operation::{NodeStep, PauseCause, Step};

use super::{
    choose_watch_length, is_enforced, is_plugin_in_use, is_promoted, is_watched_wave,
    reported_watch,
};
use crate::fleet::Liveness;
use crate::gate;
use crate::round::{PlanningRound, WaveGate};
use crate::traffic::find_log_fault;
use crate::traffic::watch::WatchLength;

/// An agent reports the end of a fault within this time.
const REPORT_DELAY_MS: u64 = 2_000;

/// What a verified node has shown of the release.
enum Evidence<'a> {
    /// Requests or probes were seen.
    Given,
    /// The node has no traffic.
    Idle,
    Away,
    /// This fault hides the node's logs.
    Blind(&'a str),
}

/// Decides whether a wave may pass once its watches are over.
pub(crate) fn evaluate_gate(round: &mut PlanningRound<'_>, wave: &Step) -> WaveGate {
    if !needs_evidence(round, wave) {
        return WaveGate::Pass;
    }
    let mut is_any_away = false;
    let mut blind_node = None;
    for (node, entry) in wave.verified_nodes() {
        match find_evidence(round, node, entry) {
            Evidence::Given => return WaveGate::Pass,
            Evidence::Idle => {}
            Evidence::Away => is_any_away = true,
            Evidence::Blind(fault) => blind_node = blind_node.or(Some((node, fault))),
        }
    }
    if let Some((node, fault)) = blind_node {
        let gate = pause_for_blind_node(round, node, fault);
        if !matches!(gate, WaveGate::Pass) {
            return gate;
        }
    }
    if is_any_away {
        return gate::check_health(round, wave);
    }
    WaveGate::Pass
}

pub(super) fn is_away(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    let is_kong_down = round.current_report(node).is_some_and(|report| {
        matches!(
            report.status.kong.state,
            KongState::Down | KongState::Stopped
        )
    });
    is_kong_down || round.fleet.liveness(node, round.now) == Liveness::Lost
}

/// Whether `wave` is the first that can show what the release does to clients.
pub(crate) fn needs_evidence(round: &PlanningRound<'_>, wave: &Step) -> bool {
    is_watched_wave(round, wave)
        && is_enforced(round)
        && !is_promoted(round.operation)
        && choose_watch_length(round) == WatchLength::Full
        && is_plugin_in_use(round)
}

fn find_evidence<'a>(round: &PlanningRound<'a>, node: &NodeId, entry: &NodeStep) -> Evidence<'a> {
    let watch = reported_watch(round, node, entry);
    if is_away(round, node) {
        let was_idle = watch.is_some_and(|watch| watch.watched_ms.is_none());
        return if was_idle {
            Evidence::Idle
        } else {
            Evidence::Away
        };
    }
    match (watch, find_log_fault(round.fleet, node)) {
        (Some(watch), Some(_)) if watch.probes_passed > 0 => Evidence::Given,
        (Some(watch), _) if watch.watched_ms.is_none() => Evidence::Idle,
        (_, Some(fault)) => Evidence::Blind(fault),
        (Some(_), None) => Evidence::Given,
        // An older agent reports no watch.
        (None, None) => Evidence::Idle,
    }
}

/// Pauses once. A person who resumes without mending the fault goes on without the check.
fn pause_for_blind_node(round: &mut PlanningRound<'_>, node: &NodeId, fault: &str) -> WaveGate {
    // Below this level, a note would not record the cause of the pause.
    if round.state.feature_level < Level::FIVE || Mutant::BlindWavePasses.is_planted() {
        return WaveGate::Pass;
    }
    let notes = &round.operation.interventions.notes;
    let mut causes = notes.iter().flat_map(|note| &note.failure);
    if !causes.any(|cause| cause.code == Code::TRAFFIC_UNSEEN) {
        let message = format!("kctl cannot check the release on {node}: {fault}");
        let cause = PauseCause::Failure(Failure::new(Code::TRAFFIC_UNSEEN, message));
        return WaveGate::Propose(round.pause_command(cause, Some(node)));
    }
    let resumed_at = notes.last().map(|note| note.at).unwrap_or_default();
    if round.fleet.last_seen(node).since(resumed_at) >= REPORT_DELAY_MS {
        return WaveGate::Pass;
    }
    let message = format!("{node} is about to report whether it sees its logs again");
    round.wait_for(node, Code::IN_PROGRESS, message);
    WaveGate::Wait
}
