//! Makes an operation wait while Kong cannot reach its database.
//!
//! Such a Kong is not ready, cannot reload, and fails requests with any release. So its wave
//! neither passes nor fails at first. It passes if the database comes back. A node fails if its
//! outage outlasts the policy's `node_deadline_ms`.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_state::state::operation::{Operation, OperationStep, Phase, StepKind};

use super::fleet::{Fleet, Liveness};
use super::round::{Decision, PlanningRound};
use super::waiting::WaitingOn;

/// Returns the wait for the node's database, if its agent reports an outage.
pub(super) fn check_outage(fleet: &Fleet, node: &NodeId, now: Timestamp) -> Option<WaitingOn> {
    let report = fleet.reports.get(node)?;
    let outage = report.status.database_outage()?;
    // The last report of a silent agent may be out of date.
    if fleet.liveness_of(Some(report), now) != Liveness::Live {
        return None;
    }
    let since = report.database_changed_at;
    Some(WaitingOn::new(
        Some(node),
        outage.code.clone(),
        &outage.message,
        since,
    ))
}

/// The failure of a wait for the database that has reached its deadline.
pub(super) fn deadline_failure(outage: &WaitingOn, deadline_ms: u64) -> Failure {
    let message = format!(
        "the database was not back within the deadline of {} s: {}",
        deadline_ms / 1000,
        outage.message
    );
    Failure::new(Code::DATABASE_UNREACHABLE, message)
}

/// Keeps a wave from passing while a node that has loaded the release lacks its database. Such a
/// node cannot show whether the release is healthy.
pub(super) fn decide_outages(round: &PlanningRound<'_>, step: &OperationStep) -> Option<Decision> {
    if !must_show_health(round.operation, step) {
        return None;
    }

    let deadline_ms = round.operation.policy.node_deadline_ms;
    let mut outages = Vec::new();
    let mut overdue_nodes = BTreeMap::new();
    for (node, entry) in step.verified_nodes() {
        let Some(outage) = check_outage(round.fleet, node, round.now) else {
            continue;
        };
        // Count at the earliest from when the leader told the node to act, so that a retried node
        // gets the whole deadline.
        let waiting_since = outage.since.max(entry.dispatched_at.unwrap_or_default());
        if round.now.since(waiting_since) > deadline_ms {
            overdue_nodes.insert(node.clone(), deadline_failure(&outage, deadline_ms));
        }
        outages.push(outage);
    }
    if outages.is_empty() {
        return None;
    }
    let mut decision = Decision::wait(outages);
    if !overdue_nodes.is_empty() {
        decision.command = Some(round.fail_verified_nodes_command(overdue_nodes));
    }
    Some(decision)
}

/// Whether the nodes in `step`, the operation's current one, must show that the release is healthy.
/// They need not if a person has promoted the step, or if no later step or check depends on it.
fn must_show_health(operation: &Operation, step: &OperationStep) -> bool {
    let loads_release = step.kind == StepKind::Enable && operation.phase == Phase::Progressing;
    let is_checked_on_traffic = operation.policy.is_watched();
    loads_release
        && (operation.has_next_step() || is_checked_on_traffic)
        && !operation.is_promoted()
}

/// Merges the nodes' waits for the database into one, and puts it first in the list.
pub(super) fn merge_waits(waits: &mut Vec<WaitingOn>) {
    let outages: Vec<_> = waits
        .extract_if(.., |wait| wait.reason == Code::DATABASE_UNREACHABLE)
        .collect();
    let Some(mut earliest) = outages.iter().min_by_key(|wait| wait.since).cloned() else {
        return;
    };
    let nodes: BTreeSet<_> = outages
        .iter()
        .flat_map(|wait| &wait.node)
        .map(NodeId::as_str)
        .collect();
    if nodes.len() > 1 {
        // A wait names at most one node, so several go into its message.
        earliest.node = None;
        earliest.message = format!(
            "{}: {}",
            join_names(&Vec::from_iter(nodes)),
            earliest.message
        );
    }
    waits.insert(0, earliest);
}
