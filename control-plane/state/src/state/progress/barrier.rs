//! Passes the barrier, the check that ends a step of an operation, and moves on to the next step.
//!
//! All nodes of the step must have a verdict, and must have stayed healthy for the time of
//! `--bake`. The leader decided on an earlier state, so this checks everything again, and rejects
//! the command as `SUPERSEDED` if the decision no longer holds.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::mutant::Mutant;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Grant;
use kctl_protocol::traffic_notes::TrafficNotes;

use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::cursor::{operation_at_step, operation_mut, pass_barrier, superseded_in};
use crate::state::model::ClusterState;
use crate::state::operation::{
    Operation, OperationKind, OperationStep, Phase, StepKind, StepPhase,
};
use crate::state::{batch, churn, configs, fence};

/// What the leader has checked on traffic during a step. The step stores it for display.
pub(in crate::state) struct CheckedTraffic {
    pub sentence: Option<String>,
    pub notes: Option<Box<TrafficNotes>>,
}

/// Passes the barrier after the step at `step_index`, which moves the cursor to the next step.
///
/// `summary` describes the step's result. In a removal, `scan_grant` identifies the scan of Kong
/// that found no configuration of the plugin.
pub(in crate::state) fn advance(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    step_index: usize,
    summary: String,
    traffic: CheckedTraffic,
    scan_grant: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, step_index)?;
    ensure_barrier_can_pass(state, at, operation, step_index, scan_grant)?;

    // Failed nodes take no further part: nothing is enabled where staging or preflight failed.
    let failed_nodes: Vec<_> = operation.steps[step_index]
        .failed_nodes()
        .map(|(node, _)| node.clone())
        .collect();
    let operation = operation_mut(state, id)?;
    for later_step in &mut operation.steps[step_index + 1..] {
        later_step
            .nodes
            .retain(|node, _| !failed_nodes.contains(node));
    }

    operation.steps[step_index].checked = traffic.sentence;
    operation.steps[step_index].traffic_notes = traffic.notes;
    pass_barrier(operation, at, step_index, summary);
    // After the last step, agents may have to compare the plugin's configurations with Kong again.
    configs::begin_finishing(state, at, id);
    state.mark_specs_changed(at);
    Ok(vec![Event::BarrierPassed {
        operation: id.to_owned(),
        step: step_index,
    }])
}

fn ensure_barrier_can_pass(
    state: &ClusterState,
    at: LogStamp,
    operation: &Operation,
    step_index: usize,
    scan_grant: Option<Grant>,
) -> Result<(), Rejection> {
    let id = &operation.id;
    let step = &operation.steps[step_index];

    ensure_step_succeeded(state, operation, step)?;
    if operation.phase == Phase::Paused || operation.required_approval(step_index).is_some() {
        return Err(superseded_in(id, "it is paused"));
    }
    if operation
        .baking_until(step_index)
        .is_some_and(|until| at.proposed_at < until)
    {
        return Err(superseded_in(id, "the wave has not baked for long enough"));
    }

    ensure_batch_is_ready(state, operation)?;
    ensure_earlier_barriers_passed(operation, step_index)?;
    // A removal needs a fresh scan that found no configuration of the plugin in Kong.
    fence::check(state, operation, step_index, scan_grant)?;
    // The step that re-creates deleted configurations ends with a command of its own.
    if step.kind == StepKind::Attach {
        return Err(superseded_in(
            id,
            "this step ends only with a report of the re-created entities",
        ));
    }
    Ok(())
}

fn ensure_step_succeeded(
    state: &ClusterState,
    operation: &Operation,
    step: &OperationStep,
) -> Result<(), Rejection> {
    let id = &operation.id;
    if let Some((node, _)) = step.open_nodes().next() {
        return Err(superseded_in(id, format!("node {node} has no verdict yet")));
    }
    if churn::has_run_out_of_nodes(state, operation) {
        return Err(superseded_in(id, "all its nodes have gone"));
    }
    let has_failures = step.failed_nodes().next().is_some();
    let exceeds_failure_policy = operation.reaction_to_failures(step).is_some();
    if exceeds_failure_policy || (has_failures && step.kind.must_succeed_everywhere()) {
        return Err(superseded_in(
            id,
            "too many nodes failed for the barrier to be passed",
        ));
    }
    // A rehearsal compares the former and the new release in temporary Kongs.
    if step.kind == StepKind::Preflight
        && let Some(rehearsal) = &operation.rehearsal
        && !rehearsal.allows_reload()
    {
        return Err(superseded_in(id, "its rehearsal has not passed"));
    }
    Ok(())
}

/// Checks the operations that must succeed or roll back together with this one.
fn ensure_batch_is_ready(state: &ClusterState, operation: &Operation) -> Result<(), Rejection> {
    let id = &operation.id;
    batch::ensure_no_sibling_rolls_back(state, operation)?;
    if let Some(other) = batch::find_unready_sibling(state, operation)
        && !Mutant::BatchInHalves.is_planted()
    {
        return Err(superseded_in(
            id,
            format!("operation {} of the same batch is not ready yet", other.id),
        ));
    }
    Ok(())
}

/// Checks that all earlier steps are over. A removal must also have passed the barriers that this
/// step needs: it unloads the plugin only after its configurations are deleted (`Detach`), and
/// deletes files only after all nodes have unloaded it (`Disable`).
pub(super) fn ensure_earlier_barriers_passed(
    operation: &Operation,
    step_index: usize,
) -> Result<(), Rejection> {
    let kind = operation.steps[step_index].kind;
    let earlier_steps = &operation.steps[..step_index];
    if Mutant::GuardOnlyAtPropose.is_planted() {
        return Ok(());
    }
    if earlier_steps.iter().any(|step| !step.is_over()) {
        return Err(superseded_in(&operation.id, "an earlier step is not over"));
    }

    if operation.kind != OperationKind::Remove {
        return Ok(());
    }
    let has_passed = |wanted: StepKind| {
        earlier_steps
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
        Err(superseded_in(
            &operation.id,
            "the barrier before this step was not passed",
        ))
    }
}
