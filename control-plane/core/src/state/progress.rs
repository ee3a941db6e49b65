//! Moves an operation forward: dispatches nodes, records their verdicts, passes barriers, or changes to other steps.
//!
//! `apply` passes no barrier before the bake is over, with too many failures, or while the operation waits for a
//! person. A node that fails after its verification is a `Relapse`.

use std::collections::BTreeMap;

use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::{Failure, Grant};

use super::batch;
use super::command::{Command, Event, LogStamp, Rejection};
use super::intervene;
use super::model::ClusterState;
use super::operation::{
    Operation, OperationKind, Phase, RETRY_MS, Step, StepKind, StepPhase, Verdict,
};
use super::rejections::outdated;
use super::{churn, entities, fence};

fn superseded(id: &OperationId, why: &str) -> Rejection {
    outdated(format!("operation {id}: {why}"))
}

/// The operation, if it has not ended and its cursor is at `step`: the compare-and-set for everything below.
pub(super) fn at_step<'a>(
    state: &'a ClusterState,
    id: &OperationId,
    step: usize,
) -> Result<&'a Operation, Rejection> {
    let operation = state.operation(id)?;
    if operation.phase.has_ended() {
        return Err(superseded(id, "it has ended"));
    }
    let moved = operation.cursor != step && !Mutant::GuardOnlyAtPropose.is_planted();
    if moved || step >= operation.steps.len() {
        return Err(superseded(id, "its cursor has moved"));
    }
    Ok(operation)
}

pub(super) fn edit<'a>(
    state: &'a mut ClusterState,
    id: &OperationId,
) -> Result<&'a mut Operation, Rejection> {
    state
        .operations
        .get_mut(id)
        .ok_or_else(|| superseded(id, "it no longer exists"))
}

pub(super) fn dispatch(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    nodes: Vec<NodeId>,
) -> Result<Vec<Event>, Rejection> {
    let operation = at_step(state, id, step)?;
    let current = &operation.steps[step];

    // Check every node before changing any, so that a rejected command leaves no trace.
    for node in &nodes {
        let Some(entry) = current
            .nodes
            .get(node)
            .filter(|entry| entry.verdict.is_none())
        else {
            let why = format!("node {node} is not part of this step or already has a verdict");
            return Err(superseded(id, &why));
        };
        if let Some(before) = entry.dispatched_at.filter(|_| entry.grant.is_some()) {
            let rested = at.proposed_at.since(before) >= RETRY_MS;
            // A proof under the former grant would count for the new one, which the agent does not know yet.
            if !(current.kind.waits_for_ever() && rested) {
                return Err(superseded(
                    id,
                    &format!("node {node} was already dispatched"),
                ));
            }
        }
        if state.is_held(node) && !Mutant::HeldNodeDispatched.is_planted() {
            return Err(superseded(id, &format!("node {node} is held")));
        }
    }

    if state
        .groups
        .get(&operation.group)
        .is_some_and(|g| g.hold.is_some())
    {
        return Err(superseded(
            id,
            &format!("group {} is held", operation.group),
        ));
    }
    if operation.phase == Phase::Paused {
        return Err(superseded(id, "it is paused"));
    }
    batch::goes_on(state, operation)?;
    guard_order(operation, step)?;

    let operation = edit(state, id)?;
    let current = &mut operation.steps[step];
    current.phase = StepPhase::Running;
    current.started_at.get_or_insert(at.proposed_at);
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

/// Checks that the barriers of all earlier steps of the same attempt were passed. In particular, a removal changes no
/// directive before the detach barrier, and deletes no file before the plugin has left every running worker.
fn guard_order(operation: &Operation, step: usize) -> Result<(), Rejection> {
    let kind = operation.steps[step].kind;
    if Mutant::GuardOnlyAtPropose.is_planted() {
        return Ok(());
    }
    if operation.steps[..step].iter().any(|s| !s.is_over()) {
        return Err(superseded(&operation.id, "an earlier step is not over"));
    }

    if operation.kind != OperationKind::Remove {
        return Ok(());
    }
    let ended_well = |wanted: StepKind| {
        operation.steps[..step]
            .iter()
            .rfind(|s| s.kind == wanted)
            .is_some_and(|s| s.phase == StepPhase::Done)
    };
    let allowed = match kind {
        StepKind::Disable => ended_well(StepKind::Detach),
        StepKind::Purge => ended_well(StepKind::Detach) && ended_well(StepKind::Disable),
        _ => true,
    };
    if allowed {
        Ok(())
    } else {
        Err(superseded(
            &operation.id,
            "the barrier before this step was not passed",
        ))
    }
}

/// Sum of the start numbers of the nodes' agents, and of the log indexes at which ephemeral nodes arrived.
fn starts<'a>(state: &ClusterState, nodes: impl Iterator<Item = &'a NodeId>) -> u64 {
    let records = nodes.filter_map(|node| state.nodes.get(node));
    records
        .flat_map(|record| [record.boot, record.arrived().unwrap_or_default().index])
        .fold(0, u64::wrapping_add)
}

/// The command that records `verdicts` in the operation's current step; `None` if there are none.
pub fn settled(
    state: &ClusterState,
    operation: &Operation,
    verdicts: BTreeMap<NodeId, Verdict>,
) -> Option<Command> {
    let starts = Some(starts(state, verdicts.keys()));
    let id = operation.id.clone();
    let step = operation.cursor;
    (!verdicts.is_empty()).then_some(Command::Settle {
        operation: id,
        step,
        verdicts,
        starts,
    })
}

pub(super) fn settle(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    verdicts: BTreeMap<NodeId, Verdict>,
    starts: Option<u64>,
) -> Result<Vec<Event>, Rejection> {
    let operation = at_step(state, id, step)?;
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
    // If an agent has started again, its machine may have been restored to a state from before the proof.
    if starts.is_some_and(|starts| starts != self::starts(state, verdicts.keys())) {
        return Err(superseded(
            id,
            "an agent has started again since it reported",
        ));
    }
    let operation = edit(state, id)?;
    let nodes: Vec<_> = verdicts.keys().cloned().collect();
    operation.steps[step].edit(verdicts, |entry, verdict| {
        entry.verdict = Some(verdict);
        entry.finished_at = Some(at.proposed_at);
    });
    if entities::scan_anew(operation, at, step) {
        state.generation = at.index;
    }
    Ok(vec![Event::Settled {
        operation: id.to_owned(),
        step,
        nodes,
    }])
}

pub(super) fn advance(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    summary: String,
    scanned: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    let operation = at_step(state, id, from)?;
    let step = &operation.steps[from];

    // The state may have changed since the leader decided, so check the barrier again.
    if let Some((node, _)) = step.open_nodes().next() {
        return Err(superseded(id, &format!("node {node} has no verdict yet")));
    }
    if churn::lacks_nodes(state, operation) {
        return Err(superseded(id, "all its nodes have gone"));
    }
    let failed: Vec<_> = step.failed_nodes().map(|(node, _)| node.clone()).collect();
    if operation.stops_at(step).is_some() || (!failed.is_empty() && step.kind.waits_for_ever()) {
        return Err(superseded(
            id,
            "too many nodes failed for the barrier to be passed",
        ));
    }
    if operation.phase == Phase::Paused || operation.asks_after(from).is_some() {
        return Err(superseded(id, "it is paused"));
    }
    if operation
        .baking_until(from)
        .is_some_and(|until| at.proposed_at < until)
    {
        return Err(superseded(id, "the wave has not baked for long enough"));
    }

    batch::goes_on(state, operation)?;
    if let Some(other) =
        batch::behind(state, operation).filter(|_| !Mutant::BatchInHalves.is_planted())
    {
        return Err(superseded(
            id,
            &format!("operation {} of the same batch is not ready yet", other.id),
        ));
    }
    guard_order(operation, from)?;
    fence::check(state, operation, from, scanned)?;
    if step.kind == StepKind::Attach {
        return Err(superseded(
            id,
            "this step ends only with a report of the re-created entities",
        ));
    }

    let operation = edit(state, id)?;
    // Failed nodes take no further part: nothing is enabled where staging or preflight failed.
    for later in &mut operation.steps[from + 1..] {
        later.nodes.retain(|node, _| !failed.contains(node));
    }
    pass(operation, at, from, summary);
    super::configs::begin_finishing(state, at, id);
    state.generation = at.index;
    Ok(vec![Event::BarrierPassed {
        operation: id.to_owned(),
        step: from,
    }])
}

/// Passes the barrier after step `from`; the caller has checked everything.
pub(super) fn pass(operation: &mut Operation, at: LogStamp, from: usize, summary: String) {
    let step = &mut operation.steps[from];
    step.phase = StepPhase::Done;
    step.started_at.get_or_insert(at.proposed_at);
    step.finished_at = Some(at.proposed_at);
    step.summary = summary;
    operation.cursor = from + 1;
    match operation.current().map(|next| next.kind) {
        None => operation.applier = None,
        Some(StepKind::Attach) => entities::hand_on(operation, at),
        Some(_) => {}
    }
}

pub(super) fn reroute(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    phase: Phase,
    error: Option<Failure>,
    mut steps: Vec<Step>,
) -> Result<Vec<Event>, Rejection> {
    let operation = at_step(state, id, from)?;

    // Following a batch's rollback takes the path of an abort, which also works for removals and paused operations.
    let former =
        batch::rolled_back_sibling(state, operation).filter(|_| phase == Phase::RollingBack);
    if let (Some(former), Some(error)) = (former, &error) {
        let aborted = former.interventions.aborted;
        return intervene::roll_back(state, at, id, from, error.clone(), aborted, steps);
    }

    // So does a removal that does harm.
    let is_watched_removal = operation.kind == OperationKind::Remove && operation.policy.watches();
    if let (true, Phase::Progressing, Phase::RollingBack, Some(error)) =
        (is_watched_removal, operation.phase, phase, &error)
    {
        return intervene::roll_back(state, at, id, from, error.clone(), true, steps);
    }

    let allowed = match (operation.kind, phase) {
        (OperationKind::Remove, Phase::Progressing) => {
            operation.phase != Phase::RollingBack && !operation.is_past_return()
        }
        (OperationKind::Install | OperationKind::Upgrade, Phase::RollingBack) => {
            operation.phase == Phase::Progressing
                && !operation.has_begun_to_attach()
                && operation.is_valid_rollback(&steps)
        }
        _ => false,
    };
    if !allowed || steps.is_empty() || steps.iter().any(Step::is_over) {
        return Err(superseded(id, "it cannot continue with these steps"));
    }
    if phase == Phase::RollingBack {
        batch::check_may_roll_back(state, operation)?;
    }

    // The leader expanded the steps from an earlier state. Fit them to the group's current nodes.
    let members: Vec<_> = state
        .staying_in(&operation.group)
        .map(|(id, _)| id.clone())
        .collect();
    super::registration::admins_first(&mut steps, &state.nodes);
    super::interning::steps(&state.nodes, &mut steps);
    let operation = state
        .operations
        .get_mut(id)
        .ok_or_else(|| superseded(id, "it is gone"))?;
    let next = turn(operation, at, from, steps);
    if operation.kind == OperationKind::Remove {
        // Include nodes that joined after the steps were expanded.
        members
            .iter()
            .for_each(|node| super::registration::include(operation, &state.nodes, node));
    }
    operation.phase = phase;
    operation.error = error.or_else(|| operation.error.take());

    super::maintenance::leave_out(state, id);
    state.generation = at.index;
    Ok(vec![Event::Rerouted {
        operation: id.to_owned(),
        step: next,
    }])
}

/// Interrupts the operation at step `from` and continues with `steps`; returns the index of the first one. Excused
/// nodes stay excused.
pub(super) fn turn(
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

/// Marks verified nodes as failed that lost their proven state before the barrier of their wave was passed.
pub(super) fn relapse(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step: usize,
    failures: BTreeMap<NodeId, Failure>,
) -> Result<Vec<Event>, Rejection> {
    let operation = at_step(state, id, step)?;
    let current = &operation.steps[step];
    let verified = |node: &NodeId| {
        current
            .nodes
            .get(node)
            .is_some_and(|entry| entry.verdict == Some(Verdict::Verified))
    };
    if current.kind.waits_for_ever() || failures.is_empty() || !failures.keys().all(verified) {
        return Err(superseded(
            id,
            "those nodes have not been verified in this step",
        ));
    }
    let operation = edit(state, id)?;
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
