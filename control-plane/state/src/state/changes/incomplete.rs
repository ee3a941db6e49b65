//! Finds the changes that have stopped halfway, and says when a later one has done the rest.

use std::collections::BTreeSet;

use kctl_protocol::change::{ChangeKind, ChangeStepState};

use super::effects::{self, ChangePart, PartEffect};
use super::{ChangeRecord, ChangeStep, progress};
use crate::state::model::{ClusterState, Group};

/// Whether a part of the change is in effect, and a step is missing that no later change has made up
/// for. `effects` are those of the whole group.
///
/// A node that was left out does not count: it catches up, or has a problem of its own.
pub fn is_incomplete(
    state: &ClusterState,
    group: &Group,
    change: &ChangeRecord,
    effects: &[PartEffect<'_>],
) -> bool {
    let mut missing = list_missing_steps(state, group, change).peekable();
    if missing.peek().is_none() || progress::is_running(state, group, change) {
        return false;
    }
    if !is_in_effect(effects, change.number) || is_taken_over(group, change, effects) {
        return false;
    }
    // An undo has nothing left to do once its target is no longer in effect.
    if change.kind == ChangeKind::Undo
        && let Some(undone) = change.undoes
        && !is_in_effect(effects, undone)
    {
        return false;
    }
    missing.any(|step| !is_made_up_for(step, change, effects))
}

fn is_in_effect(effects: &[PartEffect<'_>], change: u32) -> bool {
    let mut effects = effects.iter();
    effects.any(|effect| effect.change.number == change && effect.undone_by.is_none())
}

/// Whether a later change has repeated this one, or has replaced its missing steps. If that has
/// stopped too, it is the incomplete one.
fn is_taken_over(group: &Group, change: &ChangeRecord, effects: &[PartEffect<'_>]) -> bool {
    let is_repeated = group.changes.iter().any(|later| {
        let has_same_intent = later.intent.is_some() && later.intent == change.intent;
        later.number > change.number && has_same_intent && is_in_effect(effects, later.number)
    });
    let is_replaced = group.configs.revisions.iter().any(|revision| {
        let edits = revision.edits.as_ref();
        revision.harm().is_none()
            && edits.is_some_and(|edits| edits.completes.contains(&change.number))
    });
    is_repeated || is_replaced
}

/// The incomplete changes that an `apply` with this intent replaces. It configures `plugins`.
pub fn list_replaced(
    state: &ClusterState,
    group: &Group,
    intent: Option<&String>,
    plugins: &BTreeSet<String>,
) -> BTreeSet<u32> {
    let effects = effects::list(state, group, &group.changes);
    let covers = |change: &ChangeRecord| {
        let mut missing = list_missing_steps(state, group, change);
        (intent.is_some() && change.intent.as_ref() == intent)
            || missing.all(|step| step.plugins.is_subset(plugins))
    };
    group
        .changes
        .iter()
        .filter(|change| is_incomplete(state, group, change, &effects) && covers(change))
        .map(|change| change.number)
        .collect()
}

fn list_missing_steps<'a>(
    state: &'a ClusterState,
    group: &'a Group,
    change: &'a ChangeRecord,
) -> impl Iterator<Item = &'a ChangeStep> {
    let steps = change.steps.iter().enumerate();
    steps.filter_map(move |(index, step)| {
        let state = progress::step_state(state, group, change, index);
        matches!(state, ChangeStepState::Skipped | ChangeStepState::Failed).then_some(step)
    })
}

/// Whether later changes have decided on the release of each plugin of the step.
fn is_made_up_for(step: &ChangeStep, change: &ChangeRecord, effects: &[PartEffect<'_>]) -> bool {
    !step.writes_configs()
        && step.plugins.iter().all(|plugin| {
            effects.iter().any(|effect| {
                matches!(effect.part, ChangePart::Release(_))
                    && effect.plugin == plugin
                    && effect.change.number > change.number
            })
        })
}
