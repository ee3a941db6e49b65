//! Derives the progress of a change, and what the leader does next.
//!
//! A change is what one command does, in ordered steps. A step starts operations on releases, or
//! one revision of the group's configurations. Its state is not stored, but follows from theirs.
//!
//! If a step fails, or a revision harms clients, the change stops and takes its way back.

use kctl_protocol::change::{ChangeKind, ChangeStepKind, ChangeStepState};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::{ChangeRecord, ChangeStep};
use crate::state::configs::{ConfigRevision, Configs};
use crate::state::model::{ClusterState, Group};
use crate::state::operation::{Operation, Phase, TrafficCheck};

/// What the leader has to do about the next step of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Due {
    Start,
    /// An earlier step has not succeeded, and what is in effect stays.
    Stop(Fault),
    /// An earlier step has failed, and what is in effect is taken back.
    TurnBack(Fault),
}

/// Returns `None` while the change waits for a step, or has none left to start.
pub fn find_due(state: &ClusterState, group: &Group, change: &ChangeRecord) -> Option<Due> {
    if let Some(step) = find_reason_to_turn_back(state, group, change) {
        return Some(Due::TurnBack(explain_failure(state, group, step)));
    }
    let is_way_back = change.next_step()?.takes_back.is_some();
    let goes_back = is_way_back || change.kind == ChangeKind::Undo;
    let first = if is_way_back {
        change.own_steps().len()
    } else {
        0
    };
    for index in first..change.started {
        let step = &change.steps[index];
        match step_state(state, group, change, index) {
            ChangeStepState::Succeeded => {}
            // A rescue is an undo while clients are harmed, so it does not wait for the watch.
            ChangeStepState::Running if change.is_rescue && is_written(&group.configs, step) => {}
            ChangeStepState::Running => return None,
            // An undo goes on if it only left out nodes or configurations. One broken node must not
            // keep the others from going back.
            ChangeStepState::Partial if goes_back && !has_failed_operation(state, step) => {}
            _ => return Some(Due::Stop(explain_failure(state, group, step))),
        }
    }
    Some(Due::Start)
}

/// The step whose failure calls for the way back.
fn find_reason_to_turn_back<'a>(
    state: &ClusterState,
    group: &Group,
    change: &'a ChangeRecord,
) -> Option<&'a ChangeStep> {
    if !change.rolls_back {
        return None;
    }
    // The leader first records the start of a step whose request has taken effect.
    let step = change.steps[..change.started].last()?;
    let revision = revision_of(group, step);
    if revision.is_some_and(|revision| revision.harm().is_some()) {
        return Some(step);
    }
    let has_failed = match revision {
        Some(revision) => is_rejected_in_part(&group.configs, change, revision),
        // A batch fails as a whole, so its way back waits for all of it.
        None => {
            change.steps.len() > 1
                && has_failed_operation(state, step)
                && operations_of(state, step).all(|operation| operation.phase.has_ended())
        }
    };
    // A person's undo decides itself what goes back.
    let mut changes = group.changes.iter();
    (has_failed && !changes.any(|undo| undo.is_undo_of(change.number))).then_some(step)
}

/// Whether Kong has rejected edits of the revision, and has got another part of its change.
fn is_rejected_in_part(
    configs: &Configs,
    change: &ChangeRecord,
    revision: &ConfigRevision,
) -> bool {
    // Kong's answer also has what it rejects of earlier revisions. If it got two at once, the
    // state does not tell whose edit it has rejected.
    let no_refusals = Default::default();
    let former = configs.revision_before(revision);
    let former_refusals = former.map_or(Some(&no_refusals), |former| former.applied.as_ref());
    let Some((refusals, former_refusals)) = revision.applied.as_ref().zip(former_refusals) else {
        return false;
    };
    let ids = refusals.keys();
    let rejected = ids.filter(|id| !former_refusals.contains_key(*id)).count();
    rejected > 0 && (change.count_parts() > 1 || revision.count_edits() > rejected)
}

pub fn is_running(state: &ClusterState, group: &Group, change: &ChangeRecord) -> bool {
    change.next_step().is_some()
        || find_reason_to_turn_back(state, group, change).is_some()
        || (0..change.steps.len())
            .any(|index| step_state(state, group, change, index) == ChangeStepState::Running)
}

/// Whether the change is on its way back, or is about to begin it.
pub fn is_going_back(state: &ClusterState, group: &Group, change: &ChangeRecord) -> bool {
    find_reason_to_turn_back(state, group, change).is_some()
        || (!change.way_back().is_empty() && is_running(state, group, change))
}

/// The checked revisions that may still be taken back for their harm, newest first.
pub fn list_unsettled(group: &Group) -> impl Iterator<Item = &ConfigRevision> {
    let revisions = group.configs.revisions.iter().rev();
    revisions.filter(|revision| {
        let awaits_rollback = |change: &ChangeRecord| {
            let mut steps = change.steps.iter();
            match steps.find_map(|step| step.rollback) {
                Some(rollback) => find_written(&group.configs, rollback).is_none(),
                None => change.rolls_back || change.next_step().is_some(),
            }
        };
        match revision.harm() {
            Some(_) => group
                .change_of_revision(revision.number)
                .is_some_and(awaits_rollback),
            None => revision.has_open_watch() && revision.check() == TrafficCheck::Enforce,
        }
    })
}

/// Why the way back has stopped before its end.
pub fn find_undo_failure(
    state: &ClusterState,
    group: &Group,
    change: &ChangeRecord,
) -> Option<Fault> {
    let mut steps = change.way_back().iter();
    let failed = steps.find(|step| has_failed_operation(state, step));
    let failure = failed.map(|step| explain_failure(state, group, step));
    change.undo_failure.clone().or(failure)
}

/// Whether the way back has undone what step `index` did to `plugin`.
pub fn is_taken_back(
    state: &ClusterState,
    group: &Group,
    change: &ChangeRecord,
    index: usize,
    plugin: &str,
) -> bool {
    let mut steps = change.steps.iter().enumerate();
    change.steps[index].rollback.is_some()
        || steps.any(|(own_index, step)| {
            step.takes_back == Some(index)
                && step.plugins.contains(plugin)
                && match operations_of(state, step).find(|own| own.plugin.as_str() == plugin) {
                    Some(operation) => operation.phase == Phase::Succeeded,
                    // There was nothing left to take back.
                    None => {
                        step_state(state, group, change, own_index) == ChangeStepState::Succeeded
                    }
                }
        })
}

/// The state of the step at `index`, combined from those of its operations and its revision.
pub fn step_state(
    state: &ClusterState,
    group: &Group,
    change: &ChangeRecord,
    index: usize,
) -> ChangeStepState {
    let step = &change.steps[index];
    if step.is_skipped {
        return ChangeStepState::Skipped;
    }
    if index >= change.started {
        if change.failure.is_none() || step.takes_back.is_some() {
            return ChangeStepState::Pending;
        }
        // The change has stopped. The step may still have operations or a revision: the leader
        // starts those before it raises `started`, and an undo can come in between.
        if !step.has_parts() {
            return ChangeStepState::Skipped;
        }
    }
    if step.kind == ChangeStepKind::Abort
        && !list_operations_to_abort(state, group, change, step).is_empty()
    {
        return ChangeStepState::Running;
    }

    let mut states: Vec<_> = operations_of(state, step).map(operation_state).collect();
    states.extend(revision_state(&group.configs, step));
    if states.contains(&ChangeStepState::Running) {
        return ChangeStepState::Running;
    }
    // Exactly one state remains if all are equal.
    states.dedup();
    match states[..] {
        // There was nothing to do.
        [] => ChangeStepState::Succeeded,
        [state_of_all] => state_of_all,
        _ => ChangeStepState::Partial,
    }
}

/// The running operations of the undone change that the step `Abort` of `undo` has to end.
pub fn list_operations_to_abort<'a>(
    state: &'a ClusterState,
    group: &Group,
    undo: &ChangeRecord,
    step: &ChangeStep,
) -> Vec<&'a Operation> {
    let undone = undo.undoes.and_then(|number| group.change(number));
    undone
        .into_iter()
        .flat_map(ChangeRecord::operations)
        .filter_map(|id| state.operations.get(id))
        .filter(|operation| !operation.phase.has_ended())
        .filter(|operation| step.plugins.contains(operation.plugin.as_str()))
        .collect()
}

pub fn operations_of<'a>(
    state: &'a ClusterState,
    step: &'a ChangeStep,
) -> impl Iterator<Item = &'a Operation> {
    step.operations
        .iter()
        .filter_map(|id| state.operations.get(id))
}

/// The revision that the step has made, if the group still keeps it.
pub fn revision_of<'a>(group: &'a Group, step: &ChangeStep) -> Option<&'a ConfigRevision> {
    group.configs.revision(step.revision?)
}

/// The step of a change that has started the operation.
pub fn find_step_of<'a>(state: &'a ClusterState, operation: &Operation) -> Option<&'a ChangeStep> {
    let changes = &state.groups.get(&operation.group)?.changes;
    changes
        .iter()
        .rev()
        .flat_map(|change| &change.steps)
        .find(|step| step.operations.contains(&operation.id))
}

pub fn operation_state(operation: &Operation) -> ChangeStepState {
    match operation.phase {
        Phase::Succeeded if operation.is_partial() => ChangeStepState::Partial,
        Phase::Succeeded => ChangeStepState::Succeeded,
        phase if phase.has_ended() => ChangeStepState::Failed,
        _ => ChangeStepState::Running,
    }
}

fn has_failed_operation(state: &ClusterState, step: &ChangeStep) -> bool {
    operations_of(state, step)
        .any(|operation| operation_state(operation) == ChangeStepState::Failed)
}

/// The state of the step's revision; `None` if it has none.
fn revision_state(configs: &Configs, step: &ChangeStep) -> Option<ChangeStepState> {
    let revision = configs.revision(step.revision?)?;
    if revision.harm().is_some() {
        return Some(match step.rollback {
            Some(_) => ChangeStepState::Failed,
            None => ChangeStepState::Partial,
        });
    }
    Some(match find_written(configs, revision.number) {
        None => ChangeStepState::Running,
        Some(_) if revision.has_open_watch() => ChangeStepState::Running,
        Some(written) if count_refused(written) > 0 => ChangeStepState::Partial,
        Some(_) => ChangeStepState::Succeeded,
    })
}

/// Whether revision `number` can skip its own wait for traffic.
///
/// An undo may restore configurations (`Revert`), and then the former releases of the same plugins
/// (`Return`). The second step runs whatever the first one's watch finds, and watches the same
/// routes.
pub fn is_watched_by_next_step(group: &Group, number: u32) -> bool {
    let Some(change) = group.change_of_revision(number) else {
        return false;
    };
    let mut steps = change
        .steps
        .iter()
        .skip_while(|step| step.revision != Some(number));
    match (steps.next(), steps.next()) {
        (Some(step), Some(next)) => {
            change.failure.is_none()
                && step.kind == ChangeStepKind::Revert
                && next.kind == ChangeStepKind::Return
                && step.plugins.is_subset(&next.plugins)
        }
        _ => false,
    }
}

fn is_written(configs: &Configs, step: &ChangeStep) -> bool {
    step.revision
        .is_some_and(|number| find_written(configs, number).is_some())
}

/// The first revision from `number` on that was written to Kong. Each revision holds the whole set
/// of configurations, so a later one also delivers those that were never written themselves.
pub fn find_written(configs: &Configs, number: u32) -> Option<&ConfigRevision> {
    configs
        .revisions
        .iter()
        .find(|revision| revision.number >= number && revision.applied.is_some())
}

/// How many of the revision's configurations Kong has rejected. `applied` is set once the
/// revision is written, and holds only the rejected ones.
pub fn count_refused(revision: &ConfigRevision) -> usize {
    revision.applied.iter().flatten().count()
}

/// Says why a step that has ended did not succeed.
pub fn explain_failure(state: &ClusterState, group: &Group, step: &ChangeStep) -> Fault {
    if let Some(number) = step.revision {
        let harm = group
            .configs
            .revision(number)
            .and_then(ConfigRevision::harm);
        let refusal = find_written(&group.configs, number)
            .and_then(|written| written.applied.as_ref()?.values().next());
        if let Some(failure) = harm.or(refusal) {
            return Fault::new(failure.code.clone(), &failure.message);
        }
    }

    // `BATCH_WENT_BACK` only says that an operation rolled back because another one failed. Prefer
    // any other fault (`false` is less than `true`).
    operations_of(state, step)
        .filter(|operation| operation_state(operation) != ChangeStepState::Succeeded)
        .map(|operation| explain_operation(state, operation))
        .min_by_key(|fault| fault.code == Code::BATCH_WENT_BACK)
        .unwrap_or_else(|| Fault::new(Code::CHANGE_INCOMPLETE, "a step has not succeeded"))
}

fn explain_operation(state: &ClusterState, operation: &Operation) -> Fault {
    let plugin = &operation.plugin;
    let fault = match &operation.error {
        _ if operation.is_partial() => {
            let message = format!("{plugin}: the operation left out a node or a configuration");
            Fault::new(Code::CHANGE_INCOMPLETE, message)
        }
        Some(error) => Fault::new(error.code.clone(), format!("{plugin}: {}", error.message)),
        None => Fault::new(
            Code::ABORTED,
            format!("{plugin}: the operation was aborted"),
        ),
    };
    fault.hint(state.label(operation).suggest("status"))
}
