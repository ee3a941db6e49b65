//! Makes an operation wait while Kong cannot reach its database.
//!
//! Such a Kong is not ready, cannot reload, and fails requests with any release. So its wave
//! neither passes nor fails, until the database is back or the node deadline is over.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::attention::join_names;
use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::spec::Failure;
use kctl_shared::time::Timestamp;

use super::fleet::{Fleet, Liveness};
use super::round::{PlanningRound, WaveGate};
use super::waiting::WaitingOn;
use crate::state::operation::{Phase, Step, StepKind};

/// The wait for the node's database, if its agent reports an outage.
pub(super) fn check_outage(fleet: &Fleet, node: &NodeId, now: Timestamp) -> Option<WaitingOn> {
    let report = fleet.reports.get(node)?;
    let outage = report.status.database_outage()?;
    (fleet.liveness_of(Some(report), now) == Liveness::Live).then(|| WaitingOn {
        node: Some(node.clone()),
        reason: outage.code.clone(),
        message: outage.message.clone(),
        since: report.database_changed_at,
    })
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

/// Keeps a wave from passing while one of its nodes cannot show whether the release is healthy.
pub(super) fn evaluate_gate(round: &mut PlanningRound<'_>, step: &Step) -> WaveGate {
    let operation = round.operation;
    // A wave's health matters only for a watch on traffic, or before a further step.
    let is_checked = operation.policy.is_watched() || operation.cursor + 1 < operation.steps.len();
    // A person who promotes the wave has decided not to wait for it.
    let is_promoted = operation.interventions.promoted == Some(operation.cursor);
    let is_rolling_out = step.kind == StepKind::Enable && operation.phase == Phase::Progressing;
    if !is_rolling_out || !is_checked || is_promoted {
        return WaveGate::Open;
    }

    let deadline_ms = operation.policy.node_deadline_ms;
    let mut failures = BTreeMap::new();
    let mut gate = WaveGate::Open;
    for (node, entry) in step.verified_nodes() {
        let Some(outage) = check_outage(round.fleet, node, round.now) else {
            continue;
        };
        // Count from the dispatch at the earliest, so that a retried node gets the whole deadline.
        let waiting_since = outage.since.max(entry.dispatched_at.unwrap_or_default());
        if round.now.since(waiting_since) > deadline_ms {
            failures.insert(node.clone(), deadline_failure(&outage, deadline_ms));
        }
        round.waiting.push(outage);
        gate = WaveGate::Closed(None);
    }

    if failures.is_empty() {
        return gate;
    }
    WaveGate::Closed(Some(round.relapse_command(failures)))
}

/// Merges the nodes' waits for the database into one, and puts it first in the list.
pub(super) fn merge_waits(waits: &mut Vec<WaitingOn>) {
    let outages: Vec<_> = waits
        .extract_if(.., |wait| wait.reason == Code::DATABASE_UNREACHABLE)
        .collect();
    let Some(mut first) = outages.iter().min_by_key(|wait| wait.since).cloned() else {
        return;
    };
    let nodes: BTreeSet<_> = outages
        .iter()
        .flat_map(|wait| &wait.node)
        .map(NodeId::as_str)
        .collect();
    if nodes.len() > 1 {
        first.node = None;
        first.message = format!("{}: {}", join_names(&Vec::from_iter(nodes)), first.message);
    }
    waits.insert(0, first);
}
