//! The views of a group's changes: what each command did, how it ended, and what is missing.
//!
//! A change has steps. A step runs operations on plugins, or writes a revision of configurations.
//! An effect is what one such operation or revision did to one plugin.

mod remains;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kctl_protocol::attention::join_names;
use kctl_protocol::change::{ChangeOutcome, ChangeStepKind, ChangeStepState};
use kctl_protocol::fault::Fault;
use kctl_protocol::method::Method;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::plural;
use kctl_protocol::proto::v1;
use kctl_rollout::undo::UndoPlanner;
use kctl_state::state::changes::effects::PartEffect;
use kctl_state::state::changes::incomplete::is_incomplete;
use kctl_state::state::changes::{self, ChangeRecord, ChangeStep, progress};
use kctl_state::state::model::Group;
use kctl_state::state::operation::{Operation, OperationKind, Phase, StepKind};

use crate::{ViewSources, text_or_empty};

/// The status has this many of each group's newest changes.
const CHANGES_IN_STATUS: u32 = 5;
/// The status names an automatic undo for a day.
const UNDO_NOTICE_MS: u64 = 86_400_000;

impl ViewSources<'_> {
    /// The selected changes of a group, newest first.
    pub fn changes(
        &self,
        name: &GroupName,
        is_wanted: impl Fn(&ChangeRecord) -> bool,
    ) -> Vec<v1::ChangeView> {
        self.select_changes(name, |_, change| is_wanted(change))
    }

    fn select_changes(
        &self,
        name: &GroupName,
        is_wanted: impl Fn(&UndoPlanner<'_>, &ChangeRecord) -> bool,
    ) -> Vec<v1::ChangeView> {
        let Some(group) = self.state.groups.get(name) else {
            return Vec::new();
        };
        let undo_planner = self.undo_planner(name, group, &group.changes);
        group
            .changes
            .iter()
            .rev()
            .filter(|change| is_wanted(&undo_planner, change))
            .map(|change| self.build_change_view(&undo_planner, change))
            .collect()
    }

    /// # Errors
    /// `REVISION_NOT_FOUND`.
    pub fn change(&self, group: &GroupName, number: u32) -> Result<v1::ChangeView, Fault> {
        self.changes(group, |change| change.number == number)
            .pop()
            .ok_or_else(|| changes::not_found(group, number))
    }

    /// The view of a change that is only planned, and so has no time, outcome or effects yet.
    pub fn planned_change(&self, name: &GroupName, change: &ChangeRecord) -> v1::ChangeView {
        v1::ChangeView {
            created_at: None,
            outcome: String::new(),
            ..self.build_change_view(&self.undo_planner(name, &Group::default(), &[]), change)
        }
    }

    /// The changes of all groups that run, have stopped halfway, or are recent; newest first.
    pub(super) fn latest_changes(&self) -> Vec<v1::ChangeView> {
        let mut views = Vec::new();
        for (name, group) in &self.state.groups {
            if let Some(newest) = group.changes.last() {
                let latest = self.select_changes(name, |undo_planner, change| {
                    change.number + CHANGES_IN_STATUS > newest.number
                        || progress::is_running(self.state, group, change)
                        || is_incomplete(self.state, group, change, &undo_planner.effects)
                        || self.is_unanswered(group, change)
                });
                for view in latest {
                    // A view has the time of the wall clock, which may have stepped back since.
                    let at = group.change(view.id).map(|change| change.at);
                    views.push((at, hide_refusal(group, view)));
                }
            }
        }
        views.sort_by_key(|(at, _)| Reverse(*at));
        views.into_iter().map(|(_, view)| view).collect()
    }

    fn build_change_view(
        &self,
        undo_planner: &UndoPlanner<'_>,
        change: &ChangeRecord,
    ) -> v1::ChangeView {
        let UndoPlanner { name, group, .. } = *undo_planner;
        let effects: Vec<_> = undo_planner
            .effects
            .iter()
            .filter(|effect| effect.change.number == change.number)
            .collect();
        let steps: Vec<_> = change
            .steps
            .iter()
            .enumerate()
            .map(|(index, step)| (step, progress::step_state(self.state, group, change, index)))
            .collect();
        let (steps, way_back) = steps.split_at(change.own_steps().len());
        let list_views = |steps: &[(&ChangeStep, ChangeStepState)]| {
            let steps = steps.iter();
            Vec::from_iter(steps.map(|(step, state)| self.change_step_view(group, step, *state)))
        };
        let step_failure = steps
            .iter()
            .find(|(_, state)| matches!(state, ChangeStepState::Failed | ChangeStepState::Partial))
            .map(|(step, _)| progress::explain_failure(self.state, group, step));
        let failure = change.failure.clone().or(step_failure);
        let is_running = progress::is_running(self.state, group, change);
        let remains = if is_running {
            Vec::new()
        } else {
            remains::list(self.state, group, change, &effects)
        };
        let mut outcome = decide_outcome(is_running, failure.as_ref(), &effects, &remains);
        let mut operations = change
            .steps
            .iter()
            .flat_map(|step| progress::operations_of(self.state, step));
        if outcome == ChangeOutcome::Failed && operations.any(is_enabled_again) {
            outcome = ChangeOutcome::Undone;
        }
        let undone_by: BTreeSet<_> = effects
            .iter()
            .filter_map(|effect| effect.undone_by)
            .collect();

        v1::ChangeView {
            id: change.number,
            group: name.to_string(),
            kind: change.kind.into(),
            author: change.author.clone(),
            reason: change.reason.clone(),
            created_at: Some(self.show_time(change.at)),
            outcome: outcome.into(),
            hint: text_or_empty(failure.as_ref().map(|failure| &failure.hint)),
            error: failure.map(|failure| crate::error(&failure.into())),
            missing: steps
                .iter()
                .flat_map(|(step, state)| self.list_missing(group, step, *state))
                .collect(),
            steps: list_views(steps),
            way_back: list_views(way_back),
            undo_error: progress::find_undo_failure(self.state, group, change)
                .map(|fault| crate::error(&fault.into())),
            remains,
            undoes: change.undoes.unwrap_or_default(),
            returns_to: change.returns_to.unwrap_or_default(),
            undone_by: undone_by.into_iter().collect(),
            rescue: change.is_rescue,
            obstacle: self
                .fleet
                .find_obstacle(name, change)
                .map(|(fault, _)| crate::error(&fault.clone().into())),
            // The empty list of plugins asks about the whole change.
            undoable: undo_planner.is_certain(change, &[]),
            incomplete: is_incomplete(self.state, group, change, &undo_planner.effects),
            unanswered: self.is_unanswered(group, change),
        }
    }

    /// Whether kctl has begun this undo by itself, and its people may not know that yet.
    fn is_unanswered(&self, group: &Group, change: &ChangeRecord) -> bool {
        let mut later = group
            .changes
            .iter()
            .filter(|later| later.number > change.number);
        change.is_automatic_undo()
            && self.now.since(change.at) < UNDO_NOTICE_MS
            && !later.any(|later| !later.list_plugins().is_disjoint(&change.list_plugins()))
    }

    fn change_step_view(
        &self,
        group: &Group,
        step: &ChangeStep,
        state: ChangeStepState,
    ) -> v1::ChangeStepView {
        let operations = || progress::operations_of(self.state, step);
        let mut what: Vec<_> = operations().map(describe_operation).collect();
        if let Some(revision) = progress::revision_of(group, step) {
            what.extend(revision.describe());
        }
        // With nothing else to show, show the step's task, unless the step succeeded because it had
        // nothing to do. Aborts and repairs do their work without operations or a revision.
        let had_nothing_to_do = state == ChangeStepState::Succeeded
            && !matches!(step.kind, ChangeStepKind::Abort | ChangeStepKind::Repair);
        if what.is_empty() && !had_nothing_to_do {
            what.push(step.task.clone());
        }

        v1::ChangeStepView {
            kind: step.kind.into(),
            state: state.into(),
            plugins: if what.is_empty() {
                Vec::new()
            } else {
                step.plugins.iter().cloned().collect()
            },
            what,
            releases: operations().map(release_view).collect(),
            revision: step.revision.unwrap_or_default(),
        }
    }

    /// What the step was to do, and has not done.
    fn list_missing(
        &self,
        group: &Group,
        step: &ChangeStep,
        state: ChangeStepState,
    ) -> Vec<String> {
        if matches!(state, ChangeStepState::Pending | ChangeStepState::Skipped) {
            return vec![step.task.clone()];
        }
        let mut missing: Vec<_> = progress::operations_of(self.state, step)
            .flat_map(list_missing_of_operation)
            .collect();
        let Some(revision) = progress::revision_of(group, step) else {
            return missing;
        };
        // If Kong got this revision only as part of a later one, that one records what Kong
        // rejected. `find_written` returns whichever was written.
        let refused = progress::find_written(&group.configs, revision.number)
            .map_or(0, progress::count_refused);
        if step.rollback.is_some() {
            missing.extend(revision.describe());
        } else if refused > 0 {
            missing.push(format!(
                "{} that Kong rejected",
                plural::count(refused, "configuration")
            ));
        }
        missing
    }
}

/// Hides Kong's reason for rejecting a configuration. It may quote a value, and the status is also
/// shown to users of other groups.
fn hide_refusal(group: &Group, mut view: v1::ChangeView) -> v1::ChangeView {
    if let Some(error) = &mut view.error {
        let revisions = group.configs.revisions.iter();
        let mut refusals = revisions.flat_map(|revision| revision.applied.iter().flatten());
        if refusals.any(|(_, refusal)| refusal.message == error.message) {
            error.message = "Kong has rejected a configuration".into();
        }
    }
    view
}

fn decide_outcome(
    is_running: bool,
    failure: Option<&Fault>,
    effects: &[&PartEffect<'_>],
    remains: &[String],
) -> ChangeOutcome {
    let is_in_effect = effects.iter().any(|effect| effect.undone_by.is_none());
    if is_running {
        return ChangeOutcome::Running;
    }
    if !effects.is_empty() && !is_in_effect {
        return ChangeOutcome::Undone;
    }
    match failure {
        None => ChangeOutcome::Succeeded,
        Some(_) if is_in_effect || !remains.is_empty() => ChangeOutcome::Partial,
        Some(_) => ChangeOutcome::Failed,
    }
}

fn list_missing_of_operation(operation: &Operation) -> Vec<String> {
    let line = describe_operation(operation);
    let mut missing = Vec::new();
    match progress::operation_state(operation) {
        ChangeStepState::Failed => missing.push(line),
        ChangeStepState::Partial => {
            let nodes: Vec<_> = operation
                .missed_nodes()
                .iter()
                .map(NodeId::to_string)
                .collect();
            if !nodes.is_empty() {
                missing.push(format!("{line} on {}", join_names(&nodes)));
            }
            if !operation.refused.is_empty() {
                let count = plural::count(operation.refused.len(), "configuration");
                missing.push(format!(
                    "{count} of {} that Kong rejected",
                    operation.plugin
                ));
            }
        }
        _ => {}
    }
    missing
}

fn describe_operation(operation: &Operation) -> String {
    let Operation {
        plugin,
        version,
        previous_version,
        ..
    } = operation;
    let has_failed = progress::operation_state(operation) == ChangeStepState::Failed;
    let line = match operation.kind {
        // With the method `path`, kctl takes over files that are on the nodes already.
        OperationKind::Install
            if operation.adopt && matches!(operation.method, Method::Path { .. }) =>
        {
            format!("{plugin} {version} adopted")
        }
        // A failed operation is named as a task, so that it does not read as done.
        OperationKind::Install if has_failed => format!("install {plugin} {version}"),
        OperationKind::Remove if has_failed && !is_enabled_again(operation) => {
            format!("remove {plugin} {version}")
        }
        OperationKind::Install => format!("{plugin} {version} installed"),
        OperationKind::Upgrade => format!("{plugin} {previous_version} → {version}"),
        OperationKind::Remove => format!("{plugin} {version} {}", name_goal_of_removal(operation)),
    };
    match operation.entities.len() {
        0 => line,
        count => format!("{line}, with {}", plural::count(count, "configuration")),
    }
}

fn name_goal_of_removal(operation: &Operation) -> &'static str {
    match operation.policy.stop_after {
        // It has begun to delete files, so it was resumed after its stop.
        _ if operation.is_past_point_of_no_return() => "removed",
        Some(StepKind::Detach) => "detached",
        Some(StepKind::Disable) => "disabled",
        _ => "removed",
    }
}

/// Whether a person has enabled a disabled plugin again. `plugin disable` is a removal that stops
/// halfway. Enabling aborts it and rolls it back (`Compensated`), which is no failure.
fn is_enabled_again(operation: &Operation) -> bool {
    operation.policy.stop_after.is_some()
        && operation.phase == Phase::Compensated
        && !operation.is_aborted_for_harm()
}

fn release_view(operation: &Operation) -> v1::ReleaseChangeView {
    let view = v1::ReleaseChangeView {
        plugin: operation.plugin.to_string(),
        operation: operation.id.to_string(),
        from_digest: text_or_empty(operation.former_release().map(|former| former.release)),
        ..Default::default()
    };
    if operation.kind == OperationKind::Remove {
        return v1::ReleaseChangeView {
            from_version: operation.version.clone(),
            ..view
        };
    }
    v1::ReleaseChangeView {
        from_version: operation.previous_version.clone(),
        to_version: operation.version.clone(),
        to_digest: operation.release.to_string(),
        ..view
    }
}
