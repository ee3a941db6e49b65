//! Moves an operation through its current step: lets nodes act, and records their verdicts.
//! `barrier.rs` has the check that ends a step, and `rerouting.rs` changes to other steps.
//!
//! A node that may act gets a *grant*: the log position of that decision, which its reports quote.
//!
//! The leader has decided each command on an earlier state. So every handler checks the decision
//! again, and rejects it as `SUPERSEDED` if it no longer holds.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod barrier;
mod rerouting;

use std::collections::BTreeMap;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Failure;

use super::command::{Command, Event, LogStamp, Rejection};
use super::cursor::{operation_at_step, operation_mut, superseded_in};
use super::model::ClusterState;
use super::operation::{
    NodeStep, NodeVerdict, Operation, OperationStep, Phase, RETRY_MS, StepPhase,
};
use super::{batch, entities};

pub(super) use barrier::{CheckedTraffic, advance};
pub(super) use rerouting::reroute;

/// Allows `nodes` to act in the current step, by giving them a grant.
pub(super) fn dispatch(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    nodes: Vec<NodeId>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, step)?;
    let current = &operation.steps[step];

    // Check every node before changing any, so that a rejected command leaves no trace.
    for node in &nodes {
        ensure_dispatchable(state, at, id, current, node)?;
    }
    ensure_step_may_run(state, operation, step)?;
    grant_step(state, at, id, step, nodes)
}

/// Checks the conditions of a dispatch that concern no single node. A group, like a node, is held
/// while a person forbids changes to it.
pub(super) fn ensure_step_may_run(
    state: &ClusterState,
    operation: &Operation,
    step: usize,
) -> Result<(), Rejection> {
    let id = &operation.id;
    if state.is_group_held(&operation.group) {
        return Err(superseded_in(
            id,
            format!("group {} is held", operation.group),
        ));
    }
    if operation.phase == Phase::Paused {
        return Err(superseded_in(id, "it is paused"));
    }
    batch::ensure_no_sibling_rolls_back(state, operation)?;
    barrier::ensure_earlier_barriers_passed(operation, step)
}

/// Gives `nodes` a new grant in the step; the caller has checked everything.
pub(super) fn grant_step(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    nodes: Vec<NodeId>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_mut(state, id)?;
    let current = &mut operation.steps[step];
    current.phase = StepPhase::Running;
    current.started_at.get_or_insert(at.proposed_at);
    // All nodes get the same change, so `edit` needs no value for each.
    current.edit(nodes.iter().map(|node| (node.clone(), ())), |entry, ()| {
        entry.grant = Some(at.grant());
        entry.started_at.get_or_insert(at.proposed_at);
        entry.dispatched_at = Some(at.proposed_at);
    });
    state.mark_specs_changed(at);
    Ok(vec![Event::Dispatched {
        operation: id.to_owned(),
        step,
        nodes,
    }])
}

fn ensure_dispatchable(
    state: &ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: &OperationStep,
    node: &NodeId,
) -> Result<(), Rejection> {
    let Some(entry) = step.nodes.get(node).filter(|entry| entry.verdict.is_none()) else {
        let why = format!("node {node} is not part of this step or already has a verdict");
        return Err(superseded_in(id, why));
    };
    if is_too_early_to_dispatch_again(step, entry, at) {
        let why = format!("node {node} was already dispatched");
        return Err(superseded_in(id, why));
    }
    if state.is_held(node) && !Mutant::HeldNodeDispatched.is_planted() {
        return Err(superseded_in(id, format!("node {node} is held")));
    }
    Ok(())
}

/// Whether the node was already dispatched, and no retry is due. Only rollbacks and removals retry.
///
/// A verdict does not name its grant. So after a duplicate dispatch, a verdict on the first grant
/// would count for the second, which the agent has not seen yet.
fn is_too_early_to_dispatch_again(step: &OperationStep, entry: &NodeStep, at: LogStamp) -> bool {
    let (Some(_grant), Some(dispatched_at)) = (entry.grant, entry.dispatched_at) else {
        return false;
    };
    let is_retry_due =
        step.kind.must_succeed_everywhere() && at.proposed_at.since(dispatched_at) >= RETRY_MS;
    !is_retry_due
}

/// A fingerprint that changes if the agent of any of these nodes restarts or is replaced.
///
/// It is a sum of numbers that only grow: how often each agent has started, and, for an ephemeral
/// node such as a container, the log index at which it arrived.
fn sum_agent_starts<'a>(state: &ClusterState, nodes: impl Iterator<Item = &'a NodeId>) -> u64 {
    let mut sum: u64 = 0;
    for record in nodes.filter_map(|node| state.nodes.get(node)) {
        sum = sum.wrapping_add(record.boot);
        if let Some(arrival) = record.arrival_grant() {
            sum = sum.wrapping_add(arrival.index);
        }
    }
    sum
}

/// The command that records `verdicts` in the operation's current step; `None` if there are none.
pub fn settle_command(
    state: &ClusterState,
    operation: &Operation,
    verdicts: BTreeMap<NodeId, NodeVerdict>,
) -> Option<Command> {
    if verdicts.is_empty() {
        return None;
    }
    Some(Command::Settle {
        operation: operation.id.clone(),
        step: operation.cursor,
        starts: Some(sum_agent_starts(state, verdicts.keys())),
        verdicts,
    })
}

/// Records the verdicts on dispatched nodes of the current step. `starts` is the result of
/// [`sum_agent_starts`] when the leader decided; older logs have none.
pub(super) fn settle(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    verdicts: BTreeMap<NodeId, NodeVerdict>,
    starts: Option<u64>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, step)?;
    for node in verdicts.keys() {
        let entry = operation.steps[step].nodes.get(node);
        let is_acting = entry.is_some_and(|entry| entry.grant.is_some() && entry.verdict.is_none());
        if !is_acting {
            let why = format!("node {node} has no open dispatch in this step");
            return Err(superseded_in(id, why));
        }
    }
    // If an agent has started again, its machine may have been restored from an old copy, which
    // lacks what the agent has reported.
    if starts.is_some_and(|sum| sum != sum_agent_starts(state, verdicts.keys())) {
        return Err(superseded_in(
            id,
            "an agent has started again since it reported",
        ));
    }

    let operation = operation_mut(state, id)?;
    let nodes: Vec<_> = verdicts.keys().cloned().collect();
    operation.steps[step].edit(verdicts, |entry, verdict| {
        entry.verdict = Some(verdict);
        entry.finished_at = Some(at.proposed_at);
    });
    // Once a wave of a removal has unloaded the plugin, Kong is scanned for configurations again.
    if entities::request_scan_if_wave_complete(operation, at, step) {
        state.mark_specs_changed(at);
    }
    Ok(vec![Event::Settled {
        operation: id.to_owned(),
        step,
        nodes,
    }])
}

/// Fails nodes that were verified in the current wave, but have become unhealthy since.
pub(super) fn fail_verified_nodes(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    failures: BTreeMap<NodeId, Failure>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, step)?;
    let current = &operation.steps[step];
    let is_verified = |node: &NodeId| {
        current
            .nodes
            .get(node)
            .is_some_and(|entry| entry.verdict == Some(NodeVerdict::Verified))
    };
    // The steps of a rollback or a removal retry a node, and never count it as failed.
    let can_nodes_fail = !current.kind.must_succeed_everywhere();
    let are_all_verified = !failures.is_empty() && failures.keys().all(is_verified);
    if !can_nodes_fail || !are_all_verified {
        return Err(superseded_in(
            id,
            "those nodes have not been verified in this step",
        ));
    }

    let operation = operation_mut(state, id)?;
    let nodes: Vec<_> = failures.keys().cloned().collect();
    operation.steps[step].edit(failures, |entry, failure| {
        entry.verdict = Some(NodeVerdict::Failed(failure));
        entry.finished_at = Some(at.proposed_at);
    });
    Ok(vec![Event::VerifiedNodesFailed {
        operation: id.to_owned(),
        step,
        nodes,
    }])
}
