//! Turns an operation back to the state before it, for a person's abort or for the leader.
//!
//! An install or upgrade rolls back. For a removal, it depends on how far it has got:
//!
//! - If it has recorded none of the plugin's configurations (`entities`) for deletion and has
//!   disabled no node, it just ends.
//! - Later, `Restore` steps give the nodes the plugin back. Then the step `Attach` re-creates the
//!   recorded configurations in Kong; to attach always means that here.
//! - Once it has begun to delete files, it cannot be aborted.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Failure;
use kctl_protocol::suggestion::SuggestedCommand;

use super::command::{Event, LogStamp, Rejection};
use super::cursor::{operation_at_step, operation_mut, replace_remaining_steps};
use super::model::{ClusterState, has_node_with_admin_api, has_node_without_admin_api};
use super::operation::{Operation, OperationKind, OperationStep, Phase, StepKind, StepPhase};
use super::rejections::superseded;
use super::{batch, configs, entities, interning, lifecycle, maintenance};

/// Decides whether an operation ends as aborted or as failed after its rollback. One that has
/// nothing to undo always ends as aborted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RollbackCause {
    Abort,
    Failure,
}

/// Interrupts the operation at step `from` because of `error`, and continues with the `steps` that
/// undo it.
pub(super) fn roll_back(
    state: &mut ClusterState,
    at: LogStamp,
    id: &OperationId,
    from: usize,
    error: Failure,
    cause: RollbackCause,
    mut steps: Vec<OperationStep>,
) -> Result<Vec<Event>, Rejection> {
    let operation = operation_at_step(state, id, from)?;
    ensure_can_roll_back(state, operation, &steps)?;

    let ends_at_once = steps.is_empty() && !must_await_declarative_files(state, operation);

    interning::intern_steps(&state.nodes, &mut steps);
    let operation = operation_mut(state, id)?;
    operation.interventions.aborted = cause == RollbackCause::Abort;
    // A rollback ends any pause.
    operation.interventions.pause = None;
    operation.error = Some(error);
    if ends_at_once {
        operation.steps[from..]
            .iter_mut()
            .for_each(|step| step.phase = StepPhase::Skipped);
    } else {
        replace_remaining_steps(operation, at, from, steps);
        operation.phase = Phase::RollingBack;
        // The applier, the node that deletes configurations, must confirm that it has stopped
        // before any are re-created. Its reports count only if they quote this new grant number.
        entities::renew_applier_grant(operation, at);
    }

    // The leader built the steps from an earlier state. They must not wait for nodes that have
    // since begun to leave the group, or for containers that have stopped reporting.
    maintenance::drop_non_staying_nodes(state, id);
    // After an operation's last step, agents compare the plugin's configurations with Kong's. For
    // a rollback without steps, that time is now. The call does nothing while steps are left.
    configs::begin_finishing(state, at, id);
    state.mark_specs_changed(at);
    Ok(if ends_at_once {
        lifecycle::end(state, at, id, Phase::Aborted)
    } else {
        Vec::new()
    })
}

/// Whether a rollback has to wait even if it has no steps. In a group without a database, agents
/// edit the configurations in their declarative files outside of any step, and must restore them.
fn must_await_declarative_files(state: &ClusterState, operation: &Operation) -> bool {
    state.has_configs_in_files(&operation.group) && configs::has_managed_configs(state, operation)
}

fn ensure_can_roll_back(
    state: &ClusterState,
    operation: &Operation,
    steps: &[OperationStep],
) -> Result<(), Rejection> {
    ensure_not_rolling_back(state, operation)?;
    ensure_reversible(state, operation)?;
    batch::ensure_batch_can_roll_back(state, operation)?;

    // The leader expanded the steps from an earlier state, so check that they still undo the
    // operation.
    let are_steps_valid = if operation.kind == OperationKind::Remove {
        undoes_removal(state, operation, steps)
    } else {
        operation.is_valid_rollback(steps)
    };
    if !are_steps_valid {
        return Err(superseded(
            "the operation has moved on, so these steps no longer undo it",
        ));
    }
    Ok(())
}

/// Rejects the rollback of an operation that has gone too far for one.
fn ensure_reversible(state: &ClusterState, operation: &Operation) -> Result<(), Rejection> {
    let plugin = &operation.plugin;
    let label = state.label(operation);
    let is_removal = operation.kind == OperationKind::Remove;
    if is_removal
        && operation.is_past_point_of_no_return()
        && !Mutant::AbortDuringPurge.is_planted()
    {
        let message = format!("{label} has already begun to delete the files of {plugin}");
        let hint = format!("wait until it ends, then install {plugin} again");
        return Err(Rejection::new(Code::PAST_POINT_OF_NO_RETURN, message).hint(hint));
    }
    // An install that undoes a removal attaches too. Those configurations need the plugin to stay.
    if !is_removal && operation.has_begun_to_recreate_entities() {
        let message = format!("{label} has already begun to re-create configurations of {plugin}");
        let remove = SuggestedCommand::new("plugin remove")
            .arg(plugin)
            .all_nodes()
            .group(&operation.group);
        let hint = format!("wait until it ends, then {remove}");
        return Err(Rejection::new(Code::ATTACHING, message).hint(hint));
    }
    Ok(())
}

/// Whether `steps` undo the removal completely. Exactly the nodes that may have dropped the plugin
/// get it back, those with an Admin API last, because an Admin API must not accept configuration
/// that some node cannot run. Then all entities that may have been deleted are re-created.
fn undoes_removal(state: &ClusterState, operation: &Operation, steps: &[OperationStep]) -> bool {
    let wave_count = steps
        .iter()
        .take_while(|step| step.kind == StepKind::Restore)
        .count();
    let (waves, final_steps) = steps.split_at(wave_count);

    let nodes: Vec<_> = waves.iter().flat_map(|wave| wave.nodes.keys()).collect();
    let distinct_nodes: BTreeSet<_> = nodes.iter().copied().cloned().collect();
    let restores_each_node_once = distinct_nodes.len() == nodes.len()
        && distinct_nodes == operation.dispatched_nodes(&[StepKind::Disable]);

    // From the first wave that has a node with an Admin API, all nodes must have one.
    let has_admin_nodes_last = waves
        .iter()
        .skip_while(|wave| !has_node_with_admin_api(&state.nodes, wave))
        .all(|wave| !has_node_without_admin_api(&state.nodes, wave));

    let recreates_entities_if_needed = if state.must_recreate_entities(operation) {
        matches!(final_steps, [step] if step.kind == StepKind::Attach && step.nodes.is_empty())
    } else {
        final_steps.is_empty()
    };

    restores_each_node_once
        && has_admin_nodes_last
        && recreates_entities_if_needed
        && !steps.iter().any(OperationStep::is_over)
}

pub(super) fn ensure_not_rolling_back(
    state: &ClusterState,
    operation: &Operation,
) -> Result<(), Rejection> {
    if operation.phase == Phase::RollingBack {
        let label = state.label(operation);
        let message = format!("{label} is already rolling back");
        return Err(
            Rejection::new(Code::OPERATION_ROLLING_BACK, message).hint(label.suggest_watch())
        );
    }
    Ok(())
}
