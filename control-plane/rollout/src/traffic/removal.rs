//! Watches the traffic during a removal: after the plugin's configurations are deleted, and briefly
//! after each wave that drops the plugin.
//!
//! Other plugins and the upstreams may need what the removed one did. So the leader aborts the
//! removal if clients are harmed.
//!
//! The first wave begins after a first look at the traffic without the configurations. The rest of
//! their watch runs beside the waves, and the last wave waits for its end.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::{WATCH_MS, WATCH_REQUESTS};
use kctl_state::state::batch;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::command::Command;
use kctl_state::state::operation::{
    NodeVerdict, Operation, OperationKind, OperationStep, Phase, StepKind, TrafficCheck,
};

use super::changed_node::{self, ChangedNode};
use super::node_traffic::NodeTraffic;
use super::watch::{Awaited, BRIEF_WATCH_MS, TrafficWatch, WatchTime, choose_limit_ms};
use crate::batch::waiting_on_batch;
use crate::propagation::wait_for_workers;
use crate::round::PlanningRound;
use crate::route_watches::operation_key;
use crate::runbook;
use crate::waiting::WaitingOn;

/// Enough to see a plugin throw on a busy route. On a quiet one, few requests meet the error while
/// an abort reloads the changed nodes.
const FIRST_LOOK_MS: u64 = 500;

/// Compares each serving node's traffic before and since the removal. Returns `None` unless the
/// operation is a watched removal that has begun to take something away, and can still be aborted.
pub(super) fn build_watch<'a>(round: &PlanningRound<'a>) -> Option<TrafficWatch<'a>> {
    let operation = round.operation;
    let group = &operation.group;
    let changed_at = find_watch_start(operation)?;
    let mut nodes = Vec::new();
    for traffic in NodeTraffic::of_serving_nodes(round.state, round.fleet, group) {
        // Kong's workers serve a change in the database only after a delay.
        let served_at = changed_at.plus_ms(traffic.report.config_delay_ms);
        let key = operation_key(operation);
        nodes.push(ChangedNode::new(traffic, key, changed_at, served_at));
    }
    let mut watch = TrafficWatch {
        state: round.state,
        fleet: round.fleet,
        now: round.now,
        group,
        part: ChangePart::Release(operation),
        is_enforced: true,
        may_affect_routes: true,
        nodes,
    };
    // The deletion of a configuration reaches all nodes at once, so the list of unchanged nodes to
    // compare with is empty.
    watch.judge_nodes(|node| changed_node::judge(round.state, group, node, &[]));
    Some(watch)
}

/// When the removal began to affect clients. `None` if it has not yet, if it is not watched, or if
/// it can no longer be aborted.
fn find_watch_start(operation: &Operation) -> Option<Timestamp> {
    let is_watched = operation.kind == OperationKind::Remove
        && operation.policy.traffic == TrafficCheck::Enforce
        && operation.phase == Phase::Progressing
        && !operation.is_past_point_of_no_return();
    if !is_watched {
        return None;
    }
    if operation.entities.is_empty() {
        // The plugin had no configurations, so nothing changes before the first wave disables the
        // plugin.
        operation
            .steps_of(StepKind::Disable)
            .find_map(|wave| wave.started_at)
    } else {
        // The deletion of the configurations already affects clients, so count from the first step.
        operation.steps.iter().find_map(|step| step.started_at)
    }
}

/// Plans the abort of the removal, if it does harm.
pub(crate) fn plan_abort(round: &PlanningRound<'_>) -> Option<Command> {
    if Mutant::HarmfulRemovalGoesOn.is_planted() {
        return None;
    }
    let failure = build_watch(round)?.find_first_failure()?;

    // Do not abort if nothing was taken away yet, or if another operation of the same batch can no
    // longer roll back: a batch succeeds or fails as a whole.
    let rollback_steps = runbook::compensate_removal(round.state, round.operation);
    if rollback_steps.is_empty()
        || batch::find_irreversible_sibling(round.state, round.operation).is_some()
    {
        return None;
    }
    Some(round.reroute_command(Phase::RollingBack, Some(failure), rollback_steps))
}

/// Returns the reason to wait after the step `detach`, which finished deleting the plugin's
/// configurations at `deleted_at`.
pub(crate) fn check_watch_after_detach(
    round: &PlanningRound<'_>,
    deleted_at: Timestamp,
) -> Option<WaitingOn> {
    // This node has deleted them, so its Kong learns of that sooner than the others.
    let writer = round.operation.applier_node();
    let watch = build_deletion_watch(round, deleted_at, writer)?;
    // Harm during a wave ends only after its nodes have reloaded again. That is too slow if they are
    // drained or restarted for it.
    let is_reload_slow = watch
        .nodes
        .iter()
        .any(|node| node.traffic.report.interrupts);
    if is_wave_next(round.operation) && !is_reload_slow {
        check_first_look(&watch, deleted_at)
    } else {
        check_whole_sample(&watch, deleted_at)
    }
}

/// The watch of the deletion of the plugin's configurations; `None` if it had none.
fn build_deletion_watch<'a>(
    round: &PlanningRound<'a>,
    deleted_at: Timestamp,
    writer: Option<&NodeId>,
) -> Option<TrafficWatch<'a>> {
    if round.operation.entities.is_empty() {
        return None;
    }
    let mut watch = build_watch(round)?;
    for node in &mut watch.nodes {
        // Count only the requests since all workers have dropped the last configuration. The
        // workers of a reload never had it.
        let waves = round.operation.steps_of(StepKind::Disable);
        let reloaded_at = waves
            .filter_map(|wave| wave.nodes.get(node.traffic.node))
            .filter(|entry| entry.verdict == Some(NodeVerdict::Verified))
            .find_map(|entry| entry.finished_at.filter(|at| *at > deleted_at));
        let polled_at = node.traffic.find_served_at(deleted_at, writer);
        node.served_at = reloaded_at.map_or(polled_at, |at| at.min(polled_at));
    }
    Some(watch)
}

/// Whether a wave follows the current step without a pause, so that the watch goes on meanwhile.
fn is_wave_next(operation: &Operation) -> bool {
    let next_step = operation.steps.get(operation.cursor + 1);
    next_step.is_some_and(|step| step.kind == StepKind::Disable)
        && operation.required_approval(operation.cursor).is_none()
}

/// Waits until one busy node has reported [`FIRST_LOOK_MS`] without the configurations.
fn check_first_look(watch: &TrafficWatch<'_>, deleted_at: Timestamp) -> Option<WaitingOn> {
    let served_at = watch.busy_nodes().map(|node| node.served_at).min()?;
    if watch.now < served_at {
        let delay_ms = watch.measure_delay_ms(deleted_at);
        return Some(wait_for_workers(deleted_at, delay_ms));
    }
    let has_looked = watch
        .busy_nodes()
        .any(|node| node.traffic.history.until >= node.served_at.plus_ms(FIRST_LOOK_MS));
    let time = watch.time_since(served_at);
    (!has_looked && !time.is_over()).then(|| time.wait_for(&Awaited::Requests, None))
}

/// Waits until all busy nodes have served enough requests without the configurations.
fn check_whole_sample(watch: &TrafficWatch<'_>, deleted_at: Timestamp) -> Option<WaitingOn> {
    let delay_ms = watch.measure_delay_ms(deleted_at);
    let served_at = deleted_at.plus_ms(delay_ms);
    if watch.now < served_at {
        return Some(wait_for_workers(deleted_at, delay_ms));
    }
    let mut nodes = watch.nodes.iter();
    let lacks_requests = nodes.any(|node| needs_requests(node, watch.now));
    let on_nodes = lacks_requests.then_some(Awaited::Requests);
    watch
        .check_rivals()
        .or_else(|| watch.check_traffic(served_at, on_nodes))
}

/// Returns the reason to wait after a wave.
pub(super) fn check_watch_after_wave(
    round: &PlanningRound<'_>,
    wave: &OperationStep,
) -> Option<WaitingOn> {
    let on_nodes = check_reloaded_nodes(round, wave);
    if is_wave_next(round.operation) {
        return on_nodes;
    }
    on_nodes
        .or_else(|| check_rest_of_deletion_watch(round))
        .or_else(|| check_batch(round))
}

/// No removal of a batch can be aborted once one deletes files, so each waits for the others.
fn check_batch(round: &PlanningRound<'_>) -> Option<WaitingOn> {
    round.siblings().find_map(|other_round| {
        let other = other_round.operation;
        // A paused removal decides nothing, so its abort would never come.
        if other.interventions.pause.is_none() && plan_abort(&other_round).is_some() {
            let message = format!("{} is removed by the same command and fails", other.plugin);
            return Some(waiting_on_batch(round.operation, message));
        }
        check_rest_of_deletion_watch(&other_round)
    })
}

/// Completes the watch that `detach` has begun. That must precede a pause, in which nothing is
/// aborted, and the deletion of the files.
pub(crate) fn check_rest_of_deletion_watch(round: &PlanningRound<'_>) -> Option<WaitingOn> {
    let operation = round.operation;
    // The time of the deletion and its writer are no longer known, so assume the latest.
    let mut detaches = operation.steps_of(StepKind::Detach).rev();
    let deleted_at = detaches.find_map(|step| step.finished_at)?;
    let watch = build_deletion_watch(round, deleted_at, None)?;
    check_whole_sample(&watch, deleted_at)
}

/// Waits until the wave's busy nodes have served enough requests without the plugin.
fn check_reloaded_nodes(round: &PlanningRound<'_>, wave: &OperationStep) -> Option<WaitingOn> {
    // Do not wait if there is no watch.
    find_watch_start(round.operation)?;
    let group = round.state.groups.get(&round.operation.group);
    let limit_ms = choose_limit_ms(round.operation.policy.max_watch_ms, group);
    wave.verified_nodes().find_map(|(name, entry)| {
        let traffic = NodeTraffic::of(round.fleet, name)?;
        let key = operation_key(round.operation);
        let node = ChangedNode::new(traffic, key, entry.dispatched_at?, entry.finished_at?);
        let time = WatchTime {
            started_at: node.served_at,
            now: round.now,
            limit_ms,
        };
        let must_wait = needs_requests(&node, round.now) && !time.is_over();
        must_wait.then(|| time.wait_for(&Awaited::Requests, Some(name)))
    })
}

/// Whether to wait for more of the node's traffic: it is busy, has reported too little since it
/// began to serve the change, and [`WATCH_MS`] has not passed.
fn needs_requests(node: &ChangedNode<'_>, now: Timestamp) -> bool {
    let history = node.traffic.history;
    let is_overdue = now >= node.served_at.plus_ms(WATCH_MS);
    // The node's reports must cover enough time or enough requests.
    let has_seen_enough = history.until >= node.served_at.plus_ms(BRIEF_WATCH_MS)
        || history.since(node.served_at).requests >= WATCH_REQUESTS;
    node.is_busy(now) && !is_overdue && !has_seen_enough
}
