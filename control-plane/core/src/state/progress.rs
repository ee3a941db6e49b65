//! Moves an operation forward: dispatches nodes, records their verdicts, passes barriers, or
//! changes to other steps.
//!
//! The operation's *cursor* is its current step. To *dispatch* a node is to give it a *grant*, the
//! log position that allows it to act. To *settle* it is to record its verdict. The *barrier* ends
//! a step once all nodes have a verdict, and have stayed healthy for a set time, the *bake*.
//!
//! The leader has decided each command on an earlier state. So every handler checks the decision
//! again, and rejects it as `SUPERSEDED` if it no longer holds. In particular, no barrier passes
//! before the bake is over, with too many failures, or while the operation waits for a person.
//!
//! Setting `state.generation` marks that the desired state of some node has changed. Operations
//! that must succeed or roll back together form a *batch*, and are each other's *siblings*.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeMap;

use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{Failure, Grant};

use super::command::{Command, Event, LogStamp, Rejection};
use super::model::ClusterState;
use super::operation::{
    Operation, OperationKind, Phase, RETRY_MS, Step, StepKind, StepPhase, Verdict,
};
use super::rejections::outdated;
use super::rollback::{self, RollbackCause};
use super::{batch, churn, configs, entities, fence, interning, maintenance, step_nodes};

pub(super) fn superseded(id: &OperationId, why: &str) -> Rejection {
    outdated(format!("operation {id}: {why}"))
}

/// Looks up the operation, and rejects the command if the operation has ended or has moved on from
/// `step`, the step at which the leader decided.
pub(super) fn operation_at_step<'a>(
    state: &'a ClusterState,
    id: &OperationId,
    step: usize,
) -> Result<&'a Operation, Rejection> {
    let operation = state.operation(id)?;
    if operation.phase.has_ended() {
        return Err(superseded(id, "it has ended"));
    }
    let has_moved = operation.cursor != step && !Mutant::GuardOnlyAtPropose.is_planted();
    if has_moved || step >= operation.steps.len() {
        return Err(superseded(id, "its cursor has moved"));
    }
    Ok(operation)
}

pub(super) fn operation_mut<'a>(
    state: &'a mut ClusterState,
    id: &OperationId,
) -> Result<&'a mut Operation, Rejection> {
    state
        .operations
        .get_mut(id)
        .ok_or_else(|| superseded(id, "it no longer exists"))
}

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

/// Checks the conditions of a dispatch that concern no single node.
pub(super) fn ensure_step_may_run(
    state: &ClusterState,
    operation: &Operation,
    step: usize,
) -> Result<(), Rejection> {
    let id = &operation.id;
    if state.is_group_held(&operation.group) {
        return Err(superseded(
            id,
            &format!("group {} is held", operation.group),
        ));
    }
    if operation.phase == Phase::Paused {
        return Err(superseded(id, "it is paused"));
    }
    batch::ensure_no_sibling_rolls_back(state, operation)?;
    ensure_earlier_barriers_passed(operation, step)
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
    state.generation = at.index;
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
    step: &Step,
    node: &NodeId,
) -> Result<(), Rejection> {
    let Some(entry) = step.nodes.get(node).filter(|entry| entry.verdict.is_none()) else {
        let why = format!("node {node} is not part of this step or already has a verdict");
        return Err(superseded(id, &why));
    };
    // Only a retry may dispatch a node again. Otherwise a proof under the former grant would count
    // for the new one, which the agent does not know yet.
    if entry.grant.is_some()
        && let Some(dispatched_at) = entry.dispatched_at
    {
        let is_retry_due =
            step.kind.must_succeed_everywhere() && at.proposed_at.since(dispatched_at) >= RETRY_MS;
        if !is_retry_due {
            return Err(superseded(
                id,
                &format!("node {node} was already dispatched"),
            ));
        }
    }
    if state.is_held(node) && !Mutant::HeldNodeDispatched.is_planted() {
        return Err(superseded(id, &format!("node {node} is held")));
    }
    Ok(())
}

/// Checks that all earlier steps are over. A removal must also have passed the barriers that `step`
/// depends on: it unloads the plugin only after its configurations are deleted (`Detach`), and
/// deletes files only after all nodes have unloaded it (`Disable`).
fn ensure_earlier_barriers_passed(operation: &Operation, step: usize) -> Result<(), Rejection> {
    let kind = operation.steps[step].kind;
    if Mutant::GuardOnlyAtPropose.is_planted() {
        return Ok(());
    }
    if operation.steps[..step].iter().any(|step| !step.is_over()) {
        return Err(superseded(&operation.id, "an earlier step is not over"));
    }

    if operation.kind != OperationKind::Remove {
        return Ok(());
    }
    let has_passed = |wanted: StepKind| {
        operation.steps[..step]
            .iter()
            .rfind(|step| step.kind == wanted)
            .is_some_and(|step| step.phase == StepPhase::Done)
    };
    let is_allowed = match kind {
        StepKind::Disable => has_passed(StepKind::Detach),
        StepKind::Purge => has_passed(StepKind::Detach) && has_passed(StepKind::Disable),
        _ => true,
    };
    if is_allowed {
        Ok(())
    } else {
        Err(superseded(
            &operation.id,
            "the barrier before this step was not passed",
        ))
    }
}

/// Sums the start numbers of the nodes' agents, and the log indexes at which ephemeral nodes
/// arrived. Both only grow, so the sum changes if any of these agents restarts or is replaced.
fn sum_agent_starts<'a>(state: &ClusterState, nodes: impl Iterator<Item = &'a NodeId>) -> u64 {
    let records = nodes.filter_map(|node| state.nodes.get(node));
    records
        .flat_map(|record| {
            [
                record.boot,
                record.arrival_grant().unwrap_or_default().index,
            ]
        })
        .fold(0, u64::wrapping_add)
}

/// The command that records `verdicts` in the operation's current step; `None` if there are none.
pub fn settle_command(
    state: &ClusterState,
    operation: &Operation,
    verdicts: BTreeMap<NodeId, Verdict>,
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
    verdicts: BTreeMap<NodeId, Verdict>,
    starts: Option<u64>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, step)?;
    for node in verdicts.keys() {
        match operation.steps[step].nodes.get(node) {
            Some(entry) if entry.grant.is_some() && entry.verdict.is_none() => {}
            _ => {
                return Err(superseded(
                    id,
                    &format!("node {node} has no open dispatch in this step"),
                ));
            }
        }
    }
    // If an agent has started again, its machine may have been restored to a state from before the
    // proof.
    if starts.is_some_and(|sum| sum != sum_agent_starts(state, verdicts.keys())) {
        return Err(superseded(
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
        state.generation = at.index;
    }
    Ok(vec![Event::Settled {
        operation: id.to_owned(),
        step,
        nodes,
    }])
}

/// Passes the barrier after step `from`, which moves the cursor to the next step.
///
/// `checked` says what the step has checked on traffic. `scanned` is the grant of the scan for
/// plugin configurations that the leader relied on.
pub(super) fn advance(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    summary: String,
    checked: Option<String>,
    scanned: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, from)?;
    ensure_barrier_can_pass(state, at, operation, from, scanned)?;

    // Failed nodes take no further part: nothing is enabled where staging or preflight failed.
    let failed_nodes: Vec<_> = operation.steps[from]
        .failed_nodes()
        .map(|(node, _)| node.clone())
        .collect();
    let operation = operation_mut(state, id)?;
    for later_step in &mut operation.steps[from + 1..] {
        later_step
            .nodes
            .retain(|node, _| !failed_nodes.contains(node));
    }

    operation.steps[from].checked = checked;
    pass_barrier(operation, at, from, summary);
    // After the last step, have the plugin's configurations compared with Kong again.
    configs::begin_finishing(state, at, id);
    state.generation = at.index;
    Ok(vec![Event::BarrierPassed {
        operation: id.to_owned(),
        step: from,
    }])
}

fn ensure_barrier_can_pass(
    state: &ClusterState,
    at: LogStamp,
    operation: &Operation,
    from: usize,
    scanned: Option<Grant>,
) -> Result<(), Rejection> {
    let id = &operation.id;
    let step = &operation.steps[from];

    if let Some((node, _)) = step.open_nodes().next() {
        return Err(superseded(id, &format!("node {node} has no verdict yet")));
    }
    if churn::has_run_out_of_nodes(state, operation) {
        return Err(superseded(id, "all its nodes have gone"));
    }
    let has_failures = step.failed_nodes().next().is_some();
    let exceeds_failure_policy = operation.reaction_to_failures(step).is_some();
    if exceeds_failure_policy || (has_failures && step.kind.must_succeed_everywhere()) {
        return Err(superseded(
            id,
            "too many nodes failed for the barrier to be passed",
        ));
    }
    if step.kind == StepKind::Preflight
        && let Some(rehearsal) = &operation.rehearsal
        && !rehearsal.allows_reload()
    {
        return Err(superseded(id, "its rehearsal has not passed"));
    }
    if operation.phase == Phase::Paused || operation.required_approval(from).is_some() {
        return Err(superseded(id, "it is paused"));
    }
    if operation
        .baking_until(from)
        .is_some_and(|until| at.proposed_at < until)
    {
        return Err(superseded(id, "the wave has not baked for long enough"));
    }

    batch::ensure_no_sibling_rolls_back(state, operation)?;
    if let Some(other) = batch::find_unready_sibling(state, operation)
        && !Mutant::BatchInHalves.is_planted()
    {
        return Err(superseded(
            id,
            &format!("operation {} of the same batch is not ready yet", other.id),
        ));
    }
    ensure_earlier_barriers_passed(operation, from)?;
    // A removal needs a fresh scan that found no configuration of the plugin in Kong.
    fence::check(state, operation, from, scanned)?;
    if step.kind == StepKind::Attach {
        return Err(superseded(
            id,
            "this step ends only with a report of the re-created entities",
        ));
    }
    Ok(())
}

/// Passes the barrier after step `from`; the caller has checked everything.
pub(super) fn pass_barrier(operation: &mut Operation, at: LogStamp, from: usize, summary: String) {
    let step = &mut operation.steps[from];
    step.phase = StepPhase::Done;
    step.started_at.get_or_insert(at.proposed_at);
    step.finished_at = Some(at.proposed_at);
    step.summary = summary;
    operation.cursor = from + 1;

    match operation.current_step().map(|next| next.kind) {
        // The applier is the node that writes the plugin's configurations to Kong. It is released
        // after the last step, and gets a new grant for the step that re-creates them.
        None => operation.applier = None,
        Some(StepKind::Attach) => entities::renew_applier_grant(operation, at),
        Some(_) => {}
    }
}

/// Replaces the remaining steps: by those of a rollback, or by those of a removal that starts over.
pub(super) fn reroute(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    phase: Phase,
    error: Option<Failure>,
    mut steps: Vec<Step>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, from)?;

    if phase == Phase::RollingBack
        && let Some(error) = &error
        && let Some(cause) = find_abort_like_cause(state, operation)
    {
        return rollback::roll_back(state, at, id, from, error.clone(), cause, steps);
    }

    if !can_continue_with(operation, phase, &steps) {
        return Err(superseded(id, "it cannot continue with these steps"));
    }
    if phase == Phase::RollingBack {
        batch::ensure_batch_can_roll_back(state, operation)?;
    }

    // The leader expanded the steps from an earlier state. Fit them to the group's current nodes.
    let group_nodes: Vec<_> = state
        .staying_nodes_of(&operation.group)
        .map(|(id, _)| id.clone())
        .collect();
    step_nodes::put_admin_nodes_first(&mut steps, &state.nodes);
    interning::intern_steps(&state.nodes, &mut steps);
    let operation = state
        .operations
        .get_mut(id)
        .ok_or_else(|| superseded(id, "it is gone"))?;
    let next = replace_remaining_steps(operation, at, from, steps);
    if operation.kind == OperationKind::Remove {
        // Include nodes that joined after the steps were expanded.
        for node in &group_nodes {
            step_nodes::add_joining_node(operation, &state.nodes, node);
        }
    }
    operation.phase = phase;
    operation.error = error.or_else(|| operation.error.take());

    // Take nodes that are leaving or have gone out of the new steps.
    maintenance::drop_non_staying_nodes(state, id);
    state.generation = at.index;
    Ok(vec![Event::Rerouted {
        operation: id.to_owned(),
        step: next,
    }])
}

/// Whether the operation may replace its remaining steps by `steps`, and enter `new_phase`.
fn can_continue_with(operation: &Operation, new_phase: Phase, steps: &[Step]) -> bool {
    if steps.is_empty() || steps.iter().any(Step::is_over) {
        return false;
    }
    match (operation.kind, new_phase) {
        // A removal starts over, because a configuration of its plugin has appeared again.
        (OperationKind::Remove, Phase::Progressing) => {
            operation.phase != Phase::RollingBack && !operation.is_past_point_of_no_return()
        }
        (OperationKind::Install | OperationKind::Upgrade, Phase::RollingBack) => {
            operation.phase == Phase::Progressing
                && !operation.has_begun_to_attach()
                && operation.is_valid_rollback(steps)
        }
        _ => false,
    }
}

/// Returns the cause if the rollback has to take the path of a person's abort. Only that path can
/// roll back a removal or a paused operation. There are two cases:
///
/// - Another operation of the same batch rolls back.
/// - The leader checks the traffic during a removal, and has found harm.
fn find_abort_like_cause(state: &ClusterState, operation: &Operation) -> Option<RollbackCause> {
    if let Some(sibling) = batch::rolled_back_sibling(state, operation) {
        return Some(if sibling.interventions.aborted {
            RollbackCause::Abort
        } else {
            RollbackCause::Failure
        });
    }
    let is_watched_removal = operation.kind == OperationKind::Remove
        && operation.policy.is_watched()
        && operation.phase == Phase::Progressing;
    is_watched_removal.then_some(RollbackCause::Abort)
}

/// Interrupts the operation at step `from` and continues with `steps`; returns the index of the
/// first one. Excused nodes stay excused.
pub(super) fn replace_remaining_steps(
    operation: &mut Operation,
    at: LogStamp,
    from: usize,
    mut steps: Vec<Step>,
) -> usize {
    let interrupted = &mut operation.steps[from];
    interrupted.phase = StepPhase::Failed;
    interrupted.finished_at = Some(at.proposed_at);
    for step in &mut operation.steps[from + 1..] {
        step.phase = StepPhase::Skipped;
    }
    for node in operation.interventions.excused.keys() {
        steps
            .iter_mut()
            .for_each(|step| step.excuse(node, at.proposed_at));
    }
    operation.cursor = operation.steps.len();
    operation.steps.extend(steps);
    operation.interventions.promoted = None;
    operation.cursor
}

/// Fails nodes that were verified in the current wave, but have become unhealthy since.
pub(super) fn relapse(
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
            .is_some_and(|entry| entry.verdict == Some(Verdict::Verified))
    };
    // The steps of a rollback or a removal retry a node, and never count it as failed.
    if current.kind.must_succeed_everywhere()
        || failures.is_empty()
        || !failures.keys().all(is_verified)
    {
        return Err(superseded(
            id,
            "those nodes have not been verified in this step",
        ));
    }

    let operation = operation_mut(state, id)?;
    let nodes: Vec<_> = failures.keys().cloned().collect();
    operation.steps[step].edit(failures, |entry, failure| {
        entry.verdict = Some(Verdict::Failed(failure));
        entry.finished_at = Some(at.proposed_at);
    });
    Ok(vec![Event::Relapsed {
        operation: id.to_owned(),
        step,
        nodes,
    }])
}
