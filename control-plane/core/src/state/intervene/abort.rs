//! `abort`: returns to the state before the operation. A removal that has changed nothing yet just ends. Later it
//! restores what it took away. Once it has begun to delete files, it cannot be aborted.
//!
//! A removal has changed nothing if it has recorded no entity and disabled no node. Otherwise the nodes get the plugin
//! back, those with an Admin API last. Then the step *attach* re-creates the recorded entities. The applier gets a new
//! grant without deletions, and attaching begins once it has reported under that grant.

use std::collections::BTreeSet;

use kctl_shared::attention::group_flag;
use kctl_shared::codes::Code;
use kctl_shared::mutant::Mutant;
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::Failure;

use super::rolling_back;
use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::model::{ClusterState, any_admin_api};
use crate::state::operation::{Operation, OperationKind, Phase, Step, StepKind, StepPhase};
use crate::state::progress::{at_step, edit, turn};
use crate::state::rejections::outdated;
use crate::state::{batch, configs, entities, interning, lifecycle, maintenance};

pub(super) fn abort(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    reason: String,
    steps: Vec<Step>,
) -> Result<Vec<Event>, Rejection> {
    let message = if reason.is_empty() {
        "called off".into()
    } else {
        format!("called off: {reason}")
    };
    roll_back(
        state,
        at,
        id,
        from,
        Failure::new(Code::ABORTED, message),
        true,
        steps,
    )
}

/// Rolls an operation back because of `error`. `aborted`: it ends as called off, not as failed.
pub(in crate::state) fn roll_back(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    error: Failure,
    aborted: bool,
    mut steps: Vec<Step>,
) -> Result<Vec<Event>, Rejection> {
    // Reject a rollback if this operation, or its batch, has gone too far for one.
    let operation = at_step(state, id, from)?;
    rolling_back(operation)?;
    let removes = operation.kind == OperationKind::Remove;
    if removes && operation.is_past_return() && !Mutant::AbortDuringPurge.is_planted() {
        let message = format!(
            "operation {id} has already begun to delete the files of {}",
            operation.plugin
        );
        return Err(
            Rejection::new(Code::PAST_POINT_OF_NO_RETURN, message).hint(format!(
                "wait until it ends, then install {} again",
                operation.plugin
            )),
        );
    }
    if !removes && operation.has_begun_to_attach() {
        let message = format!(
            "operation {id} has already begun to re-create configurations of {}",
            operation.plugin
        );
        return Err(Rejection::new(Code::ATTACHING, message).hint(format!(
            "wait until it ends, then kctl plugin remove {} --all-nodes{}",
            operation.plugin,
            group_flag(operation.group.as_str())
        )));
    }
    batch::check_may_roll_back(state, operation)?;

    // The leader expanded the steps from an earlier state, so check that they still undo the operation.
    let is_rollback = if removes {
        compensates(state, operation, &steps)
    } else {
        operation.is_valid_rollback(&steps)
    };
    if !is_rollback {
        return Err(outdated(format!(
            "operation {id} has moved on, so these steps no longer undo it"
        )));
    }

    // With no step to undo, the operation ends at once. Agents take configurations out of declarative files without a step.
    let has_left_files =
        state.configures_files(&operation.group) && configs::has_managed(state, operation);
    let ends = steps.is_empty() && !has_left_files;
    interning::steps(&state.nodes, &mut steps);
    let operation = edit(state, id)?;
    operation.interventions.aborted = aborted;
    operation.interventions.hold = None;
    operation.error = Some(error);
    if ends {
        operation.steps[from..]
            .iter_mut()
            .for_each(|step| step.phase = StepPhase::Skipped);
    } else {
        turn(operation, at, from, steps);
        operation.phase = Phase::RollingBack;
        entities::hand_on(operation, at);
    }

    maintenance::leave_out(state, id);
    configs::begin_finishing(state, at, id);
    state.generation = at.index;
    Ok(if ends {
        lifecycle::end(state, at, id, Phase::Aborted)
    } else {
        Vec::new()
    })
}

/// Whether `steps` undo the removal completely. Exactly the nodes that may have dropped the plugin get it back, those
/// with an Admin API last, because an Admin API must not accept configuration that some node cannot run. Then all
/// entities that may have been deleted are re-created.
fn compensates(state: &ClusterState, operation: &Operation, steps: &[Step]) -> bool {
    let restoring: Vec<_> = steps
        .iter()
        .take_while(|s| s.kind == StepKind::Restore)
        .collect();
    let rest: Vec<_> = steps[restoring.len()..]
        .iter()
        .map(|s| (s.kind, s.nodes.len()))
        .collect();
    let attach: &[_] = if state.has_to_attach(operation) {
        &[(StepKind::Attach, 0)]
    } else {
        &[]
    };
    let named: Vec<_> = restoring.iter().flat_map(|s| s.nodes.keys()).collect();
    let once: BTreeSet<_> = named.iter().map(|n| (*n).clone()).collect();
    let any = |s: &Step, admin| any_admin_api(&state.nodes, s, admin);
    let first_admin = restoring
        .iter()
        .position(|s| any(s, true))
        .unwrap_or(restoring.len());
    rest == attach
        && once.len() == named.len()
        && once == operation.touched(&[StepKind::Disable])
        && !restoring[first_admin..].iter().any(|s| any(s, false))
        && !steps.iter().any(Step::is_over)
}
