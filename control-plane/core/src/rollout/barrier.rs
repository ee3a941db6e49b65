//! Decides when a step of an operation is over for a node ([`judge`]), and what a removal needs
//! beyond that to pass the *barrier* at the step's end ([`check_removal_barrier`]).
//!
//! A *grant* allows a node to act in a step. The node's *answer* is the status of the plugin that
//! its agent reports under that grant. An answer that shows what the step requires is a *proof*,
//! and verifies the node. Anything else fails it, excuses it, or becomes a reason to wait that
//! users see.
//!
//! To *excuse* a node is to go on without it. A node is *held* while a person forbids changes on
//! it, and *ephemeral* if it may end at any time, as a container does.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_shared::codes::Code;
use kctl_shared::level::Level;
use kctl_shared::method::Method;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::plural;
use kctl_shared::spec::{Failure, Grant, KongState, PluginStatus};
use kctl_shared::time::Timestamp;

use super::fleet::{GRACE_MS, Liveness};
use super::node_lookup::JoinedNode;
use super::proof::RequiredProof;
use super::round::PlanningRound;
use super::waiting::WaitingOn;
use super::{clones, database, detach, limits, next_start, preflight, rescue};
use crate::state::fence;
use crate::state::operation::{NodeStep, OperationKind, RETRY_MS, Step, StepKind, Verdict};

/// Whether the step is over for a node, or why it still waits for the node.
pub(crate) enum Judgement {
    Decided(Verdict),
    Waiting(WaitingOn),
}

/// Judges one node that was dispatched under `grant` and has no verdict yet. `joined` combines the
/// node's entry in the step, its record in the state, and its agent's report.
pub(crate) fn judge(
    round: &PlanningRound<'_>,
    step: &Step,
    proof: &RequiredProof,
    joined: &JoinedNode<'_>,
    grant: Grant,
) -> Judgement {
    let dispatched_at = joined.entry.dispatched_at.unwrap_or(round.now);
    let clone_wait = clones::check_node(round, joined.node);
    // If two machines run under this node's id, the answer of one says nothing about the other.
    let answer = match clone_wait {
        Some(_) => None,
        None => joined.answer(&round.operation.plugin, grant),
    };

    // The answer comes first, so that a proof counts even if the node is held or overdue by now.
    if let Some(verdict) = answer.and_then(|answer| judge_answer(step, proof, joined, answer)) {
        return Judgement::Decided(verdict);
    }

    if can_go_on_without(round, step, joined, answer, dispatched_at) {
        return Judgement::Decided(Verdict::Excused);
    }

    // A held node returns before the deadline is checked, so it cannot time out.
    if let Some(hold) = limits::check_node_hold(joined.node, joined.record, &round.operation.id) {
        return Judgement::Waiting(hold);
    }

    let waiting = clone_wait.unwrap_or_else(|| explain_wait(round, joined, answer, dispatched_at));
    let deadline_ms = round.operation.policy.node_deadline_ms;
    // A new leader fails no node until the agents have had time to report to it.
    let is_overdue =
        round.now.since(dispatched_at) > deadline_ms && round.fleet.is_grace_over(round.now);
    // Removals and rollbacks wait for as long as it takes.
    let has_deadline = !step.kind.must_succeed_everywhere();
    // An unreachable ephemeral node has probably ended, which is no failure of the step.
    let will_be_excused = joined.is_ephemeral() && waiting.reason == Code::AGENT_UNREACHABLE;
    if has_deadline && is_overdue && !will_be_excused {
        return Judgement::Decided(Verdict::Failed(deadline_failure(&waiting, deadline_ms)));
    }
    Judgement::Waiting(waiting)
}

/// Whether the leader may excuse the node without asking a person. It may if the node's Kong is
/// down but has the change for its next start, or if a rollback only has files left to delete
/// there.
fn can_go_on_without(
    round: &PlanningRound<'_>,
    step: &Step,
    joined: &JoinedNode<'_>,
    answer: Option<&PluginStatus>,
    dispatched_at: Timestamp,
) -> bool {
    // Older members would not record that such a node may still have the plugin.
    if round.state.feature_level < Level::THREE {
        return false;
    }
    let awaits_start = !joined.is_ephemeral()
        && answer.is_some_and(|answer| next_start::is_deferred(round, step, answer, dispatched_at));
    awaits_start || rescue::can_leave_files_behind(round, step, joined.node, answer, dispatched_at)
}

/// Returns the verdict that the answer alone justifies, if any.
fn judge_answer(
    step: &Step,
    proof: &RequiredProof<'_>,
    joined: &JoinedNode<'_>,
    answer: &PluginStatus,
) -> Option<Verdict> {
    let status = &joined.report?.status;
    let is_kong_running = status.kong.state == KongState::Running;

    // Until the agent has rolled back an unproven reload, it reports the former release, but Kong
    // may run the new one.
    let is_restoring = step.kind == StepKind::Restore
        && is_kong_running
        && status
            .conditions
            .iter()
            .any(|condition| condition.code == Code::PUT_BACK_DUE);
    if is_restoring {
        return None;
    }
    // A node that is still out of its load balancer can fail, but has not succeeded yet.
    let is_drained = step.kind.reloads() && status.drained;
    if is_drained && answer.failure.is_none() {
        return None;
    }

    if proof.is_given(joined.node, answer) || Mutant::AppliedCountsAsVerified.is_planted() {
        return Some(Verdict::Verified);
    }

    // A container that is starting or ending is no failure of the release. If it has gone, another
    // one takes its place.
    let may_be_leaving = joined.is_ephemeral() && !is_kong_running && step.kind.reloads();
    if step.kind.must_succeed_everywhere() || may_be_leaving {
        return None;
    }
    answer.failure.clone().map(Verdict::Failed)
}

fn deadline_failure(waiting: &WaitingOn, deadline_ms: u64) -> Failure {
    if waiting.reason == Code::DATABASE_UNREACHABLE {
        return database::deadline_failure(waiting, deadline_ms);
    }
    let message = format!(
        "not finished within {} s; {}",
        deadline_ms / 1000,
        waiting.message
    );
    Failure::new(Code::NODE_DEADLINE, message)
}

/// Finds the most useful reason why a node that was dispatched at `since` has no verdict yet.
fn explain_wait(
    round: &PlanningRound<'_>,
    joined: &JoinedNode<'_>,
    answer: Option<&PluginStatus>,
    since: Timestamp,
) -> WaitingOn {
    let node = joined.node;
    let waiting = |reason: Code, message: String, since| WaitingOn {
        node: Some(node.clone()),
        reason,
        message,
        since,
    };

    // Liveness comes first: the last report of an unreachable agent may be out of date.
    if round.fleet.liveness_of(joined.report, round.now) != Liveness::Live {
        let last_seen = round.fleet.last_seen_of(joined.report);
        let message = format!(
            "the agent of {node} has not been heard for {} s",
            round.now.since(last_seen) / 1000
        );
        return waiting(Code::AGENT_UNREACHABLE, message, last_seen);
    }

    // Then come problems of the whole node: its database, and its load balancer's hooks.
    let status = joined.report.map(|report| &report.status);
    let kong = status.map(|status| status.kong.state).unwrap_or_default();
    // Steps that only place or delete files need no database. An outage still explains them once
    // they are late, because a hanging Kong slows its agent down.
    let needs_database = round
        .operation
        .current_step()
        .is_some_and(|step| step.kind.reloads() || step.kind == StepKind::Preflight);
    let is_late = round.now.since(since) > round.operation.policy.node_deadline_ms.min(GRACE_MS);
    if (needs_database || is_late)
        && let Some(outage) = status.and_then(|status| status.database_outage())
    {
        return waiting(outage.code.clone(), outage.message.clone(), since);
    }
    let hook_failure = status.and_then(|status| {
        status
            .conditions
            .iter()
            .find(|condition| matches!(condition.code, Code::DRAIN_FAILED | Code::UNDRAIN_FAILED))
    });
    if let Some(failure) = hook_failure {
        return waiting(failure.code.clone(), failure.message.clone(), since);
    }

    // An install can go on while Kong is down, so it names that as the reason only after a while.
    let reports_kong_down =
        round.operation.kind == OperationKind::Remove || round.now.since(since) > GRACE_MS;
    let (code, message) = describe_progress(node, answer, kong, reports_kong_down);
    waiting(code, message, since)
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

/// Nodes that failed in a step that must succeed, and that should try again now.
pub(crate) fn find_nodes_to_retry(round: &PlanningRound<'_>, step: &Step) -> Vec<NodeId> {
    if !step.kind.must_succeed_everywhere() {
        return Vec::new();
    }
    step.open_nodes()
        .filter(|(node, entry)| is_retry_due(round, node, entry))
        .map(|(node, _)| node.clone())
        .collect()
}

fn is_retry_due(round: &PlanningRound<'_>, node: &NodeId, entry: &NodeStep) -> bool {
    let Some(grant) = entry.grant else {
        return false;
    };
    entry
        .dispatched_at
        .is_some_and(|at| round.now.since(at) > RETRY_MS)
        && round
            .answer(node, grant)
            .is_some_and(|answer| answer.failure.is_some())
}

/// Returns what a wave of a removal waits for besides its nodes' verdicts.
///
/// Before nodes without an Admin API drop the plugin (the *Admin API fence*), a new scan of Kong
/// must find no configuration of it. The same holds before files are deleted (the *unload
/// barrier*), and then all workers that may use those files must have exited too.
pub(crate) fn check_removal_barrier(round: &PlanningRound<'_>, step: &Step) -> Vec<WaitingOn> {
    let operation = round.operation;
    let is_at_fence_or_barrier =
        fence::required_scan(round.state, operation, operation.cursor).is_some();
    if !is_at_fence_or_barrier {
        return Vec::new();
    }

    let since = step.last_verdict_at().unwrap_or_default();
    if let Some(waiting) = detach::check_final_scan(round, since)
        && !Mutant::SkipFinalScan.is_planted()
    {
        return vec![waiting];
    }

    let next_step = operation.steps.get(operation.cursor + 1);
    let is_unload_barrier = next_step.is_some_and(|next| next.kind == StepKind::Purge);
    if !is_unload_barrier {
        return Vec::new();
    }
    operation
        .dispatched_nodes(&[StepKind::Disable])
        .iter()
        .filter(|node| !operation.interventions.excused.contains_key(*node))
        // A node that has gone cannot be asked any more.
        .filter(|node| round.state.nodes.contains_key(*node) && !operation.has_departed(node))
        .filter_map(|node| check_old_workers(round, node, since))
        .collect()
}

/// Returns the wait for a node that may still have workers with the plugin.
fn check_old_workers(
    round: &PlanningRound<'_>,
    node: &NodeId,
    since: Timestamp,
) -> Option<WaitingOn> {
    let plugin = round
        .current_report(node)
        .and_then(|report| report.status.plugins.get(&round.operation.plugin));
    let message = match plugin.map(|plugin| plugin.old_workers) {
        Some(0) => return None,
        Some(_) if Mutant::OldWorkersIgnored.is_planted() => return None,
        Some(count) => {
            let workers = plural::count(count, "old worker");
            let run = plural::verb(count, "run");
            format!("{workers} of Kong still {run} on {node}")
        }
        None => format!("{node} has not reported its old workers yet"),
    };
    let reason = if round.fleet.liveness(node, round.now) == Liveness::Live {
        Code::OLD_WORKERS
    } else {
        Code::AGENT_UNREACHABLE
    };
    Some(WaitingOn {
        node: Some(node.clone()),
        reason,
        message,
        since,
    })
}

/// Words the result of a step, such as "3/3 nodes run it".
pub(crate) fn summarize(round: &PlanningRound<'_>, step: &Step) -> String {
    let operation = round.operation;
    let total = step.nodes.len();
    let verified = step.verified_nodes().count();
    let [have, run, are] = ["have", "run", "are"].map(|verb| plural::verb(total, verb));
    let result = match step.kind {
        StepKind::Stage => format!("{have} the files"),
        StepKind::Preflight => preflight::describe_checks(round, step),
        StepKind::Enable => format!("{run} it"),
        StepKind::Disable => format!("no longer {run} it"),
        StepKind::Purge if matches!(operation.method, Method::Path { .. }) => {
            format!("{have} forgotten it; its files are not kctl's and were left in place")
        }
        StepKind::Purge | StepKind::Unstage => format!("{have} no files left"),
        StepKind::Restore => format!("{are} as before"),
        StepKind::Detach | StepKind::Attach => String::new(),
    };
    format!("{verified}/{} {result}", plural::count(total, "node"))
}
