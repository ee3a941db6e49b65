//! Keeps a wave from passing if faults have hidden the traffic of all its nodes. This applies to
//! the first wave that can show what a release does to clients. There are two kinds of faults:
//!
//! - A node's agent or Kong is down. The wave waits as for any unhealthy node, even if it is the
//!   operation's last step.
//! - An agent cannot read Kong's logs. That lasts until a person acts, so the operation pauses.

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, KongState};
use kctl_state::state::operation::{OperationStep, PauseCause};

use super::{
    choose_watch_length, find_agent_counts, is_enforced, is_plugin_in_use, is_watched_wave,
};
use crate::fleet::Liveness;
use crate::gate;
use crate::round::{Decision, PlanningRound};
use crate::traffic::find_log_fault;
use crate::traffic::watch::WatchLength;

/// An agent reports the end of a fault within this time.
const REPORT_DELAY_MS: u64 = 2_000;

/// Returns a wait or a pause, or `None` if the wave may pass. It may if one of its nodes was
/// checked, by requests or by a probe. An idle node has no traffic to hide, so its faults do not
/// count.
pub(crate) fn decide_unseen(round: &PlanningRound<'_>, wave: &OperationStep) -> Option<Decision> {
    if !needs_evidence(round, wave) {
        return None;
    }
    let mut is_busy_node_down = false;
    let mut first_log_fault = None;
    // A verified node has proved that it runs the release. Its agent has counted requests since.
    for (node, entry) in wave.verified_nodes() {
        let counts = find_agent_counts(round, node, entry);
        // The agent omits `watched_ms` if it knows that the node is idle.
        let is_idle = counts.is_some_and(|counts| counts.watched_ms.is_none());
        if is_down(round, node) {
            is_busy_node_down |= !is_idle;
        } else if let Some(fault) = find_log_fault(round.fleet, node) {
            if counts.is_some_and(|counts| counts.probes_passed > 0) {
                return None;
            }
            if !is_idle {
                first_log_fault.get_or_insert((node, fault));
            }
        } else if counts.is_some() && !is_idle {
            // The agent has seen the node's requests.
            return None;
        }
    }
    if let Some((node, fault)) = first_log_fault
        && let Some(decision) = pause_for_log_fault(round, node, fault)
    {
        return Some(decision);
    }
    if is_busy_node_down {
        return gate::decide_health(round, wave);
    }
    None
}

pub(super) fn is_down(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    let is_kong_down = round.current_report(node).is_some_and(|report| {
        matches!(
            report.status.kong.state,
            KongState::Down | KongState::Stopped
        )
    });
    is_kong_down || round.fleet.liveness(node, round.now) == Liveness::Lost
}

/// Whether `wave` may pass only once its traffic was seen. Harm must be able to fail the wave, no
/// person may have promoted it, and it must be the first that can show what the release does to
/// clients. Only that wave gets a full watch.
pub(crate) fn needs_evidence(round: &PlanningRound<'_>, wave: &OperationStep) -> bool {
    is_watched_wave(round.operation, wave)
        && is_enforced(round.operation)
        && !round.operation.is_promoted()
        && choose_watch_length(round) == WatchLength::Full
        && is_plugin_in_use(round)
}

/// Pauses once. A person who resumes without mending the fault goes on without the check.
fn pause_for_log_fault(round: &PlanningRound<'_>, node: &NodeId, fault: &str) -> Option<Decision> {
    if Mutant::BlindWavePasses.is_planted() {
        return None;
    }
    let notes = &round.operation.interventions.notes;
    let mut causes = notes.iter().flat_map(|note| &note.failure);
    let has_paused = causes.any(|cause| cause.code == Code::TRAFFIC_UNSEEN);
    if !has_paused {
        let message = format!("kctl cannot check the release on {node}: {fault}");
        let cause = PauseCause::Failure(Failure::new(Code::TRAFFIC_UNSEEN, message));
        return Some(Decision::propose(round.pause_command(cause, Some(node))));
    }
    // A person has resumed, perhaps after mending the fault. Give the agent time to report that.
    let resumed_at = notes.last().map(|note| note.at).unwrap_or_default();
    let is_report_current = round.fleet.last_seen(node).since(resumed_at) >= REPORT_DELAY_MS;
    if is_report_current {
        return None;
    }
    let message = format!("{node} is about to report whether it sees its logs again");
    Some(round.wait_for(node, Code::IN_PROGRESS, message))
}
