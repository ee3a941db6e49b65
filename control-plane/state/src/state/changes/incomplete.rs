//! Finds the changes that have stopped halfway, unless a later one has done the rest.
//!
//! A change has several steps. A step is missing if it failed or was skipped. Two changes have the
//! same `intent` if they come from the same `kctl apply` or undo, run twice.

use std::collections::BTreeSet;

use kctl_protocol::change::{ChangeKind, ChangeStepState};

use super::effects::{self, ChangePart, PartEffect};
use super::{ChangeRecord, ChangeStep, progress};
use crate::state::model::{ClusterState, Group};

/// Whether the change has ended with some steps in effect, and others still missing. `effects`
/// lists what all changes of the group did.
///
/// A step that only left out a node is not missing: that node catches up, or is reported
/// separately.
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
    if !is_in_effect(effects, change.number) || is_superseded(group, change, effects) {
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

/// Whether a later change has repeated this one, or has replaced its missing steps. If the later
/// change has stopped halfway too, only that one counts as incomplete.
fn is_superseded(group: &Group, change: &ChangeRecord, effects: &[PartEffect<'_>]) -> bool {
    let is_repeated = group.changes.iter().any(|later| {
        let has_same_intent = later.intent.is_some() && later.intent == change.intent;
        later.number > change.number && has_same_intent && is_in_effect(effects, later.number)
    });
    // `completes` holds the result of `list_replaced`. A harmful revision replaces nothing.
    let is_replaced = group.configs.revisions.iter().any(|revision| {
        let edits = revision.edits.as_ref();
        revision.harm().is_none()
            && edits.is_some_and(|edits| edits.completes.contains(&change.number))
    });
    is_repeated || is_replaced
}

/// The incomplete changes that a new `kctl apply` replaces. It either has the same `intent`, or the
/// `plugins` that it configures include those of all missing steps.
pub fn list_replaced(
    state: &ClusterState,
    group: &Group,
    intent: Option<&String>,
    plugins: &BTreeSet<String>,
) -> BTreeSet<u32> {
    let effects = effects::list(state, group, &group.changes);
    let mut replaced = BTreeSet::new();
    for change in &group.changes {
        if !is_incomplete(state, group, change, &effects) {
            continue;
        }
        let has_same_intent = intent.is_some() && change.intent.as_ref() == intent;
        let mut missing = list_missing_steps(state, group, change);
        let covers_missing_steps = missing.all(|step| step.plugins.is_subset(plugins));
        if has_same_intent || covers_missing_steps {
            replaced.insert(change.number);
        }
    }
    replaced
}

fn list_missing_steps<'a>(
    state: &'a ClusterState,
    group: &'a Group,
    change: &'a ChangeRecord,
) -> impl Iterator<Item = &'a ChangeStep> {
    let steps = change.own_steps().iter().enumerate();
    steps.filter_map(move |(index, step)| {
        let state = progress::step_state(state, group, change, index);
        matches!(state, ChangeStepState::Skipped | ChangeStepState::Failed).then_some(step)
    })
}

/// Whether later changes have installed or removed each plugin of a missing step. That does not
/// make up for a step that writes configurations; only [`is_superseded`] settles those.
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
