//! Says what the changes of a group did to each plugin, and which of that was undone.
//!
//! A change is what one command did. Its parts are operations on releases, and numbered revisions
//! of the group's configurations. An undo is a change too. If it is undone in turn, the change that
//! it took back is in effect again.

use std::cmp::Reverse;

use kctl_protocol::change::ChangeKind;
use kctl_protocol::intent::{Effect, IntendedEffects};
use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::Purpose;
use kctl_protocol::time::Timestamp;

use super::harm;
use super::{ChangeRecord, progress};
use crate::state::configs::{ConfigRevision, Configs, PluginEdits};
use crate::state::history::HistoryEntry;
use crate::state::model::{ClusterState, Group};
use crate::state::operation::{Accepted, Operation, OperationKind, Phase};

#[derive(Clone, Copy, Debug)]
pub enum ChangePart<'a> {
    /// An install, an upgrade or a removal.
    Release(&'a Operation),
    Configs(&'a ConfigRevision),
}

impl ChangePart<'_> {
    /// Whether two parts of one group are the same.
    pub fn is(&self, other: ChangePart<'_>) -> bool {
        match (*self, other) {
            (ChangePart::Release(own), ChangePart::Release(other)) => own.id == other.id,
            (ChangePart::Configs(own), ChangePart::Configs(other)) => own.number == other.number,
            _ => false,
        }
    }

    /// The effects on clients that its command asks for on all its routes.
    pub fn intent(&self) -> IntendedEffects {
        let (accepted, is_undo) = match self {
            Self::Release(operation) => {
                let accepted = Accepted::collect_effects(&operation.policy.accept);
                let shown = self.find_report().map(RehearsalReport::intent);
                let is_rescue = operation.policy.purpose == Purpose::Rescue;
                (
                    accepted | shown.unwrap_or_default(),
                    operation.undo_to.is_some() || is_rescue,
                )
            }
            // To deny some requests is what many values are for.
            Self::Configs(revision) => {
                let accepted = revision.watch.as_ref().map(|watch| watch.intended);
                (
                    accepted.unwrap_or_default().with(Effect::Limit),
                    revision.is_undo(),
                )
            }
        };
        if is_undo {
            accepted | IntendedEffects::of_undo()
        } else {
            accepted
        }
    }

    /// Whether it asks for `effect` on some of its routes, but not on all.
    pub fn asks_in_places(&self, effect: Effect) -> bool {
        matches!(self, Self::Configs(revision) if revision.watch.iter().any(|watch| watch.asked.contains_key(&effect)))
    }

    /// Whether it asks for `effect` on any of its routes.
    pub fn may_intend(&self, effect: Effect) -> bool {
        !self.intent().stops(effect) || self.asks_in_places(effect)
    }

    /// Whether its rehearsal has shown that the upstreams get the same requests as before.
    pub fn spares_upstreams(&self) -> bool {
        match self {
            Self::Release(_) => self
                .find_report()
                .is_some_and(|report| report.spares_upstreams),
            Self::Configs(revision) => revision.watch.iter().any(|watch| watch.spares_upstreams),
        }
    }

    fn find_report(&self) -> Option<&RehearsalReport> {
        match self {
            Self::Release(operation) => operation.rehearsal.as_ref()?.report(),
            Self::Configs(_) => None,
        }
    }

    pub fn began_at(&self) -> Timestamp {
        match self {
            Self::Release(operation) => operation.created_at,
            Self::Configs(revision) => revision.at,
        }
    }
}

/// What one part of a change did, or is doing, to one plugin.
#[derive(Clone, Copy, Debug)]
pub struct PartEffect<'a> {
    pub change: &'a ChangeRecord,
    /// The index of the part's step.
    pub step: usize,
    pub part: ChangePart<'a>,
    pub plugin: &'a str,
    /// The change that took it back.
    pub undone_by: Option<u32>,
}

/// Lists the effects of `changes`, newest first. A part that was rolled back has none.
pub fn list<'a>(
    state: &'a ClusterState,
    group: &'a Group,
    changes: &'a [ChangeRecord],
) -> Vec<PartEffect<'a>> {
    let mut effects: Vec<_> = changes
        .iter()
        .flat_map(|change| list_effects_of_change(state, group, change))
        .collect();
    effects
        .sort_by_key(|effect| Reverse((effect.part.began_at(), effect.change.number, effect.step)));

    // Go back in time, and collect the undos that were not undone themselves. If several take an
    // effect back, `rfind` credits the oldest of them.
    let mut standing_undos: Vec<PartEffect<'_>> = Vec::new();
    for effect in &mut effects {
        let undo = standing_undos
            .iter()
            .rfind(|undo| undo.takes_back(group, effect));
        effect.undone_by = undo.map(|undo| undo.change.number);
        if effect.undone_by.is_none() && effect.is_undo() {
            standing_undos.push(*effect);
        }
    }
    effects
}

/// The effects that still change something for clients, in the same order. A change and its undo
/// cancel out, so both are left out.
pub fn list_lasting<'a>(effects: &[PartEffect<'a>]) -> Vec<PartEffect<'a>> {
    effects
        .iter()
        .filter(|effect| effect.undone_by.is_none() && !effect.cancels_any(effects))
        .filter(|effect| !effect.only_adopts())
        .copied()
        .collect()
}

fn list_effects_of_change<'a>(
    state: &'a ClusterState,
    group: &'a Group,
    change: &'a ChangeRecord,
) -> Vec<PartEffect<'a>> {
    let mut effects = Vec::new();
    for (index, step) in change.own_steps().iter().enumerate() {
        let mut add = |part, plugin| {
            if !progress::is_taken_back(state, group, change, index, plugin) {
                effects.push(PartEffect {
                    change,
                    step: index,
                    part,
                    plugin,
                    undone_by: None,
                });
            }
        };
        for operation in progress::operations_of(state, step) {
            if matches!(
                operation.phase,
                Phase::Progressing | Phase::Paused | Phase::Succeeded
            ) {
                add(ChangePart::Release(operation), operation.plugin.as_str());
            }
        }
        if let Some(revision) = progress::revision_of(group, step) {
            for plugin in &step.plugins {
                add(ChangePart::Configs(revision), plugin.as_str());
            }
        }
    }
    effects
}

impl<'a> PartEffect<'a> {
    /// Whether kctl only tagged existing configurations as its own. That changes nothing for
    /// clients, and has no undo.
    pub fn only_adopts(&self) -> bool {
        match self.part {
            ChangePart::Configs(revision) => revision
                .edits
                .as_ref()
                .is_some_and(|edits| edits.only_adopts),
            ChangePart::Release(_) => false,
        }
    }

    /// The edits of the plugin's configurations. `None` for a release, and for a revision that
    /// recorded none.
    pub fn edits(&self) -> Option<&'a PluginEdits> {
        match self.part {
            ChangePart::Configs(revision) => revision.edits_of(self.plugin),
            ChangePart::Release(_) => None,
        }
    }

    /// Whether it is an undo that has taken one of `effects` back.
    pub fn cancels_any(&self, effects: &[PartEffect<'_>]) -> bool {
        effects.iter().any(|effect| {
            effect.plugin == self.plugin && effect.undone_by == Some(self.change.number)
        })
    }

    /// Whether it only brings back the values that kctl had set before.
    pub fn is_repair(&self) -> bool {
        matches!(self.part, ChangePart::Configs(revision) if revision.is_repair())
    }

    pub fn is_undo(&self) -> bool {
        match self.part {
            ChangePart::Release(operation) => {
                operation.undo_to.is_some() || self.change.kind == ChangeKind::Undo
            }
            ChangePart::Configs(revision) => revision.is_undo(),
        }
    }

    /// Whether it replaced something that harmed clients, so that undoing it would bring the harm
    /// back. A rescue is an undo that began during such harm.
    pub fn has_ended_harm(&self, state: &ClusterState, group: &Group) -> bool {
        match self.part {
            _ if self.change.is_rescue => true,
            ChangePart::Release(operation) => operation.former_release().is_some_and(|former| {
                harm::find_rescue(state, group, &operation.plugin, former.release).is_some()
            }),
            ChangePart::Configs(revision) => has_ended_harm(&group.configs, revision),
        }
    }

    /// Whether this undo takes `earlier` back: it either names it (`undoes`, `reverts`), or returns
    /// to a state from before it (`undo_to`).
    fn takes_back(&self, group: &Group, earlier: &PartEffect<'_>) -> bool {
        match (self.part, earlier.part) {
            _ if self.plugin != earlier.plugin => false,
            (ChangePart::Release(undo), ChangePart::Release(operation))
                if undo.phase == Phase::Succeeded =>
            {
                self.change.is_undo_of(earlier.change.number)
                    || returns_to_before(group, undo, operation)
            }
            (ChangePart::Configs(undo), ChangePart::Configs(revision)) => {
                undo.reverts == Some(revision.number)
                    || undo.undo_to.is_some_and(|to| to < revision.number)
            }
            // A return to an earlier change leaves the configurations of a new plugin to its
            // removal.
            (ChangePart::Release(undo), ChangePart::Configs(_)) => {
                undo.kind == OperationKind::Remove
                    && undo.phase == Phase::Succeeded
                    && self.change.returns_to.is_some()
                    && self.change.is_undo_of(earlier.change.number)
            }
            _ => false,
        }
    }
}

/// Whether `undo` returns to an entry of the plugin's history from before `operation`.
fn returns_to_before(group: &Group, undo: &Operation, operation: &Operation) -> bool {
    let mut history = history_of(group, &operation.plugin).iter();
    let entry = history.find(|entry| entry.operation == operation.id);
    match (undo.undo_to, entry) {
        // The entry of a removal names the removed release, so returning to it undoes the removal.
        (Some(target), Some(entry)) if entry.is_removal() => target <= entry.number,
        (Some(target), Some(entry)) => target < entry.number,
        _ => false,
    }
}

/// One entry for each successful operation on the plugin, oldest first.
pub fn history_of<'a>(group: &'a Group, plugin: &PluginName) -> &'a [HistoryEntry] {
    group.history.get(plugin).map_or(&[], Vec::as_slice)
}

/// Whether the revision has replaced configurations that harmed clients.
fn has_ended_harm(configs: &Configs, revision: &ConfigRevision) -> bool {
    let replaces_harmful_revision = configs.revision_before(revision).is_some_and(|former| {
        let shares_plugin = !configs
            .list_edited_plugins(former)
            .is_disjoint(&configs.list_edited_plugins(revision));
        former.harm().is_some() && shares_plugin
    });
    revision.is_rescue || replaces_harmful_revision
}
