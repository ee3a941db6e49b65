//! Watches the traffic during a removal: after the plugin's configurations (*entities*) are
//! deleted, and briefly after each wave that drops the plugin.
//!
//! Other plugins may need what the removed one did. So the leader aborts the removal if they begin
//! to throw errors, or if workers crash. Changes in status codes or latency are often what a
//! removal is for, so its summary only reports them.
//!
//! The removal waits only for *busy* nodes, which have requests to judge it by. A finding is
//! *clear* if the evidence shows that the change caused the harm.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::attention::join_names;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{WATCH_MS, WATCH_REQUESTS};
use kctl_state::state::batch;
use kctl_state::state::command::Command;
use kctl_state::state::operation::{Operation, OperationKind, Phase, Step, StepKind, TrafficCheck};

use super::judged_node::{JudgedNode, find_need_on_routes};
use super::node_traffic::{NodeChange, NodeTraffic};
use super::verdict::finding::{Finding, Harm};
use super::watch::{BRIEF_WATCH_MS, Need, WatchLength, WatchTime};
use crate::propagation::wait_for_workers;
use crate::round::PlanningRound;
use crate::waiting::WaitingOn;
use crate::{route_watches, runbook};

/// When the removal began to take something away. Returns `None` unless the operation is a removal
/// that is watched and can still be aborted.
pub(super) fn watched_since(operation: &Operation) -> Option<Timestamp> {
    let is_watched = operation.kind == OperationKind::Remove
        && operation.policy.traffic == TrafficCheck::Enforce
        && operation.phase == Phase::Progressing
        && !operation.is_past_point_of_no_return();
    if !is_watched {
        return None;
    }
    if operation.entities.is_empty() {
        // Nothing changes before the first wave disables the plugin.
        operation
            .steps_of(StepKind::Disable)
            .find_map(|wave| wave.started_at)
    } else {
        // The deletion of the entities already affects clients, so count from the first step.
        operation.steps.iter().find_map(|step| step.started_at)
    }
}

/// Compares each node's traffic with its own traffic before `changed_at`. No unchanged nodes
/// (*peers*) exist to compare with, because the deletion of a configuration reaches all at once.
pub(super) fn judge_nodes<'a>(
    round: &PlanningRound<'a>,
    changed_at: Timestamp,
) -> Vec<JudgedNode<'a>> {
    let group = &round.operation.group;
    let route_report_key = &route_watches::operation_key(round.operation);
    NodeTraffic::of_serving_nodes(round.state, round.fleet, group)
        .into_iter()
        .map(|traffic| {
            // Kong's workers serve a change in the database only after a delay.
            let served_at = changed_at.plus_ms(traffic.report.config_delay_ms);
            let change = NodeChange {
                group,
                key: route_report_key,
                changed_at,
                served_at,
            };
            let no_peers = &[];
            traffic.judge(round.state, change, no_peers)
        })
        .collect()
}

/// Plans the abort of the removal, if it does harm.
pub(crate) fn plan_abort(round: &PlanningRound<'_>) -> Option<Command> {
    let operation = round.operation;
    let changed_at = watched_since(operation)?;
    if Mutant::HarmfulRemovalGoesOn.is_planted() {
        return None;
    }
    let (node, finding) = judge_nodes(round, changed_at)
        .into_iter()
        .find_map(|judged| {
            let finding = judged.findings.into_iter().find(is_reason_to_abort)?;
            Some((judged.traffic.node, finding))
        })?;

    // Do not abort if nothing was taken away yet, or if another operation of the same batch can no
    // longer roll back: a batch succeeds or fails as a whole.
    let rollback_steps = runbook::compensate_removal(round.state, operation);
    if rollback_steps.is_empty()
        || batch::find_irreversible_sibling(round.state, operation).is_some()
    {
        return None;
    }
    // The plugins of a batch lose their configurations together, so any of them may be the cause.
    let mut plugins = vec![operation.plugin.as_str()];
    plugins.extend(batch::siblings(round.state, operation).map(|sibling| sibling.plugin.as_str()));
    let message = format!(
        "{node}: without {}, {}",
        join_names(&plugins),
        finding.figures
    );
    let error = Failure::new(finding.harm.code(), message);
    Some(round.reroute_command(Phase::RollingBack, Some(error), rollback_steps))
}

fn is_reason_to_abort(finding: &Finding) -> bool {
    finding.is_clear() && matches!(finding.harm, Harm::Crashes | Harm::Throws)
}

/// Returns the wait for a busy node that has not served enough requests without the configurations.
/// The step `detach` deleted the last of them at `deleted_at`.
pub(crate) fn check_watch_after_detach(
    round: &PlanningRound<'_>,
    deleted_at: Timestamp,
) -> Option<WaitingOn> {
    let changed_at = watched_since(round.operation)?;
    if round.operation.entities.is_empty() {
        return None;
    }
    let writer = round
        .operation
        .applier
        .as_ref()
        .map(|applier| &applier.node);
    let mut nodes = judge_nodes(round, changed_at);
    for node in &mut nodes {
        // Count only the requests since all workers have dropped the last configuration.
        node.served_at = node.traffic.find_served_at(deleted_at, writer);
    }
    let busy_nodes = nodes
        .iter()
        .filter(|node| node.traffic.is_busy(changed_at, round.now));
    let served_at = busy_nodes
        .map(|node| node.served_at)
        .fold(deleted_at, Timestamp::max);
    if round.now < served_at {
        return Some(wait_for_workers(deleted_at, served_at.since(deleted_at)));
    }

    let time = WatchTime::of_operation(round, served_at);
    if time.is_over() {
        return None;
    }
    // Other statuses on a route are only reported, so they do not extend the wait.
    let is_relevant = |_: Harm| false;
    let on_routes = find_need_on_routes(
        round.state,
        &nodes,
        &[],
        WatchLength::Full,
        time,
        is_relevant,
    );
    let is_node_open =
        |node: &JudgedNode<'_>| is_watch_open(&node.traffic, changed_at, node.served_at, round.now);
    let on_nodes = nodes.iter().any(is_node_open).then_some(Need::Requests);
    Some(time.wait_for(&on_routes.or(on_nodes)?, None))
}

/// Returns the wait for a busy node of the wave that has not served enough requests without the
/// plugin.
pub(super) fn check_watch_after_wave(round: &PlanningRound<'_>, wave: &Step) -> Option<WaitingOn> {
    if wave.kind != StepKind::Disable || watched_since(round.operation).is_none() {
        return None;
    }
    wave.verified_nodes().find_map(|(node, entry)| {
        let traffic = NodeTraffic::of(round.fleet, node)?;
        let dropped_at = entry.finished_at?;
        let time = WatchTime::of_operation(round, dropped_at);
        let is_open = is_watch_open(&traffic, entry.dispatched_at?, dropped_at, round.now);
        (is_open && !time.is_over()).then(|| time.wait_for(&Need::Requests, Some(node)))
    })
}

/// Whether the removal still waits for traffic on this node. The change began at `changed_at`, and
/// all workers of the node have it from `served_at` on.
fn is_watch_open(
    traffic: &NodeTraffic<'_>,
    changed_at: Timestamp,
    served_at: Timestamp,
    now: Timestamp,
) -> bool {
    let is_overdue = now >= served_at.plus_ms(WATCH_MS);
    // The node's reports must cover enough time or enough requests.
    let has_seen_enough = traffic.history.until >= served_at.plus_ms(BRIEF_WATCH_MS)
        || traffic.history.since(served_at).requests >= WATCH_REQUESTS;
    traffic.is_busy(changed_at, now) && !is_overdue && !has_seen_enough
}
