//! Decides when a step of an operation is over for a node ([`decide_verdicts`]), and what a removal
//! needs beyond that to end the step ([`check_removal_barrier`]).
//!
//! A [`JoinedNode`] combines a node's `entry` in the step, its `record` in the cluster's state and
//! its agent's `report`. `answer` is the plugin's status in that report. If it shows what the step
//! requires, the node is verified. Anything else fails the node, lets the operation go on without
//! it (`Excused`), or becomes a reason to wait that users see.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod explain;
mod removal;

use kctl_protocol::codes::Code;
use kctl_protocol::method::Method;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::plural;
use kctl_protocol::spec::{Failure, Grant, KongState, NodeStatus, PluginStatus};
use kctl_protocol::time::Timestamp;
use kctl_state::state::operation::{NodeStep, NodeVerdict, OperationStep, RETRY_MS, StepKind};
use kctl_state::state::progress::settle_command;

use self::explain::explain_wait;
use super::node_lookup::{JoinedNode, join_nodes};
use super::proof::RequiredProof;
use super::round::{Decision, PlanningRound};
use super::waiting::WaitingOn;
use super::{clones, database, limits, next_start, preflight, rescue};

pub(crate) use self::removal::check_removal_barrier;

/// Records the verdicts that the agents' reports allow now, and waits for the other dispatched
/// nodes.
pub(crate) fn decide_verdicts(round: &PlanningRound<'_>, step: &OperationStep) -> Decision {
    let proof = RequiredProof::of(round, step);
    let mut verdicts = Vec::new();
    let mut waits = Vec::new();
    for joined in join_nodes(round, step.nodes.len(), step.open_nodes()) {
        let Some(grant) = joined.entry.grant else {
            continue;
        };
        match judge(round, step, &proof, &joined, grant) {
            Ok(verdict) => verdicts.push((joined.node.clone(), verdict)),
            Err(waiting) => waits.push(waiting),
        }
    }
    let command = settle_command(round.state, round.operation, verdicts.into_iter().collect());
    Decision { command, waits }
}

/// Returns the verdict on a node, or why there is none yet. `grant` is the position of the log
/// entry that told the node to act, and identifies the agent's answer to this step.
fn judge(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    proof: &RequiredProof,
    joined: &JoinedNode<'_>,
    grant: Grant,
) -> Result<NodeVerdict, WaitingOn> {
    let dispatched_at = joined.entry.dispatched_at.unwrap_or(round.now);
    let clone_wait = clones::check_node(round, joined.node);
    // If two machines run under this node's id, the answer of one says nothing about the other.
    let answer = match clone_wait {
        Some(_) => None,
        None => joined.answer(&round.operation.plugin, grant),
    };

    // The answer comes first, so that a proof counts even if the node is overdue by now, or a user
    // has put it on hold (`kctl node hold`).
    if let Some(verdict) = answer.and_then(|answer| judge_answer(step, proof, joined, answer)) {
        return Ok(verdict);
    }

    if can_go_on_without(round, step, joined, answer, dispatched_at) {
        return Ok(NodeVerdict::Excused);
    }

    // The hold is checked before the deadline, so that a held node cannot time out.
    if let Some(hold) = limits::check_node_hold(round, joined.node, joined.record) {
        return Err(hold);
    }

    let waiting = clone_wait.unwrap_or_else(|| explain_wait(round, joined, answer, dispatched_at));
    if has_timed_out(round, step, joined, &waiting, dispatched_at) {
        let deadline_ms = round.operation.policy.node_deadline_ms;
        return Ok(NodeVerdict::Failed(deadline_failure(&waiting, deadline_ms)));
    }
    Err(waiting)
}

fn has_timed_out(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    joined: &JoinedNode<'_>,
    waiting: &WaitingOn,
    dispatched_at: Timestamp,
) -> bool {
    // Removals and rollbacks wait for as long as it takes.
    if step.kind.must_succeed_everywhere() {
        return false;
    }
    // An unreachable ephemeral node has probably ended, which is no failure of the step.
    if joined.is_ephemeral() && waiting.reason == Code::AGENT_UNREACHABLE {
        return false;
    }
    // A new leader fails no node until the agents have had time to report to it.
    round.fleet.is_grace_over(round.now)
        && round.now.since(dispatched_at) > round.operation.policy.node_deadline_ms
}

/// Whether the leader may excuse the node without asking a person. It may if the node's Kong is
/// down but has the change for its next start, or if a rollback only has files left to delete
/// there.
fn can_go_on_without(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    joined: &JoinedNode<'_>,
    answer: Option<&PluginStatus>,
    dispatched_at: Timestamp,
) -> bool {
    let awaits_start = !joined.is_ephemeral()
        && answer.is_some_and(|answer| {
            next_start::is_deferred(round, step, joined.node, answer, dispatched_at)
        });
    awaits_start || rescue::can_leave_files_behind(round, step, joined.node, answer, dispatched_at)
}

/// Returns the verdict that the answer alone justifies, if any.
fn judge_answer(
    step: &OperationStep,
    proof: &RequiredProof<'_>,
    joined: &JoinedNode<'_>,
    answer: &PluginStatus,
) -> Option<NodeVerdict> {
    let status = &joined.report?.status;
    let is_kong_running = status.kong.state == KongState::Running;

    // An agent that has yet to take a reload back already reports the former release, although its
    // Kong may still run the new one.
    if step.kind == StepKind::Restore && is_kong_running && has_pending_rollback(status) {
        return None;
    }
    // A node that is still out of its load balancer can fail, but has not succeeded yet.
    let is_drained = step.kind.reloads() && status.drained;
    if is_drained && answer.failure.is_none() {
        return None;
    }

    if proof.is_given(joined.node, answer) || Mutant::AppliedCountsAsVerified.is_planted() {
        return Some(NodeVerdict::Verified);
    }

    // A container that is starting or ending is no failure of the release. If it has gone, another
    // one takes its place.
    let may_be_leaving = joined.is_ephemeral() && !is_kong_running && step.kind.reloads();
    if step.kind.must_succeed_everywhere() || may_be_leaving {
        return None;
    }
    answer.failure.clone().map(NodeVerdict::Failed)
}

fn has_pending_rollback(status: &NodeStatus) -> bool {
    status
        .conditions
        .iter()
        .any(|condition| condition.code == Code::PUT_BACK_DUE)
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

/// Nodes that failed in a step that must succeed, and that should try again now.
pub(crate) fn find_nodes_to_retry(round: &PlanningRound<'_>, step: &OperationStep) -> Vec<NodeId> {
    if !step.kind.must_succeed_everywhere() {
        return Vec::new();
    }
    step.open_nodes()
        .filter(|(node, entry)| is_retry_due(round, node, entry))
        .map(|(node, _)| node.clone())
        .collect()
}

fn is_retry_due(round: &PlanningRound<'_>, node: &NodeId, entry: &NodeStep) -> bool {
    let (Some(grant), Some(dispatched_at)) = (entry.grant, entry.dispatched_at) else {
        return false;
    };
    round.now.since(dispatched_at) > RETRY_MS
        && round
            .answer(node, grant)
            .is_some_and(|answer| answer.failure.is_some())
}

/// Words the result of a step, such as "3/3 nodes run it".
pub(crate) fn summarize(round: &PlanningRound<'_>, step: &OperationStep) -> String {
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
