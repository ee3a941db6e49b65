//! Tells users why a step still waits for a node that was told to act.
//!
//! The first of these reasons wins: the agent is unreachable, the whole node has a problem, or the
//! work on the plugin is blocked or unfinished. `answer` is the status of the plugin that the agent
//! reports for this step.

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, KongState, NodeStatus, PluginStatus};
use kctl_protocol::time::Timestamp;
use kctl_state::state::operation::{OperationKind, StepKind};

use crate::fleet::{GRACE_MS, Liveness};
use crate::node_lookup::JoinedNode;
use crate::round::PlanningRound;
use crate::waiting::WaitingOn;

/// Finds the most useful reason why a node that was dispatched at `since` has no verdict yet.
pub(super) fn explain_wait(
    round: &PlanningRound<'_>,
    joined: &JoinedNode<'_>,
    answer: Option<&PluginStatus>,
    since: Timestamp,
) -> WaitingOn {
    let node = joined.node;

    // Liveness comes first: the last report of an unreachable agent may be out of date.
    if round.fleet.liveness_of(joined.report, round.now) != Liveness::Live {
        let last_seen = round.fleet.last_seen_of(joined.report);
        let message = format!(
            "the agent of {node} has not been heard for {} s",
            round.now.since(last_seen) / 1000
        );
        return WaitingOn::new(Some(node), Code::AGENT_UNREACHABLE, message, last_seen);
    }

    let status = joined.report.map(|report| &report.status);
    if let Some(problem) = status.and_then(|status| find_node_problem(round, status, since)) {
        return WaitingOn::new(Some(node), problem.code.clone(), &problem.message, since);
    }

    let kong = status.map(|status| status.kong.state).unwrap_or_default();
    // An install can go on while Kong is down, so it names that as the reason only after a while.
    let reports_kong_down =
        round.operation.kind == OperationKind::Remove || round.now.since(since) > GRACE_MS;
    let (code, message) = describe_progress(node, answer, kong, reports_kong_down);
    WaitingOn::new(Some(node), code, message, since)
}

/// Finds a problem of the whole node: its database, its disk, or its load balancer's hooks.
fn find_node_problem<'a>(
    round: &PlanningRound<'_>,
    status: &'a NodeStatus,
    dispatched_at: Timestamp,
) -> Option<&'a Failure> {
    if could_outage_explain_wait(round, dispatched_at)
        && let Some(outage) = status.database_outage()
    {
        return Some(outage);
    }
    status.conditions.iter().find(|condition| {
        matches!(
            condition.code,
            Code::DISK_FULL | Code::DRAIN_FAILED | Code::UNDRAIN_FAILED
        )
    })
}

/// A database outage blocks reloads and preflights. Other steps need no database, so it is blamed
/// only once they are late: a hanging Kong slows its agent down.
fn could_outage_explain_wait(round: &PlanningRound<'_>, dispatched_at: Timestamp) -> bool {
    let needs_database = round
        .operation
        .current_step()
        .is_some_and(|step| step.kind.reloads() || step.kind == StepKind::Preflight);
    let late_after_ms = round.operation.policy.node_deadline_ms.min(GRACE_MS);
    needs_database || round.now.since(dispatched_at) > late_after_ms
}

/// Says what a live agent is doing, or what keeps it from finishing. A Kong that is down counts as
/// such an obstacle only with `reports_kong_down`.
fn describe_progress(
    node: &NodeId,
    answer: Option<&PluginStatus>,
    kong: KongState,
    reports_kong_down: bool,
) -> (Code, String) {
    let agent_wait = answer.and_then(|answer| answer.waiting.as_ref());
    let failure = answer.and_then(|answer| answer.failure.as_ref());
    match (agent_wait, failure) {
        // The agent has written the change for Kong's next start, so only that start is missing.
        (Some(wait), _) if wait.code == Code::AWAITS_START => {
            (Code::KONG_DOWN, wait.message.clone())
        }
        (Some(wait), _) => (wait.code.clone(), wait.message.clone()),
        _ if kong == KongState::Down && reports_kong_down => {
            (Code::KONG_DOWN, format!("Kong is not running on {node}"))
        }
        _ if kong == KongState::Stopped => (
            Code::KONG_STOPPED,
            format!("Kong's master process on {node} is stopped"),
        ),
        (None, Some(failure)) => (failure.code.clone(), failure.message.clone()),
        (None, None) => {
            let progress = match answer {
                Some(answer) => format!("{node} {}", answer.word.describe_activity()),
                None => format!("{node} has not started on it yet"),
            };
            (Code::IN_PROGRESS, progress)
        }
    }
}
