//! Says which [`Denials`] are still a problem, and lets a person accept them.
//!
//! A *suspect* is an edit of the denying revision that may cover the denied routes. Denials are
//! *open* until they are accepted, or no suspect is in effect any more. This is derived from the
//! history, so they are open again if the change that ended them is undone.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::GroupName;

use super::{ConfigRevision, Denials, Edit, PluginEdits, is_outdated, is_suspended};
use crate::state::changes::effects::{self, Effect, Part};
use crate::state::command::{Event, Rejection};
use crate::state::model::{ClusterState, Group};
use crate::state::rejections::unknown_group;

#[derive(Debug)]
pub struct OpenDenials<'a> {
    pub change: u32,
    pub revision: u32,
    pub figures: &'a str,
    /// The suspects that are in effect, by plugin.
    pub suspects: BTreeMap<&'a str, Vec<&'a Edit>>,
    /// Other suspects are no longer in effect, which may have ended the denials.
    pub may_have_ended: bool,
    /// An undo of the change's other plugins could conflict with a later change.
    pub others_may_conflict: bool,
}

/// Lists the open denials of a group, newest first.
pub fn list_open<'a>(state: &'a ClusterState, group: &'a Group) -> Vec<OpenDenials<'a>> {
    let denying: Vec<_> = group
        .configs
        .revisions
        .iter()
        .rev()
        .filter(|revision| revision.checks_denials())
        .filter_map(|revision| Some((revision, revision.outcome()?.denials.as_ref()?)))
        .collect();
    // Every status asks, so the usual case must not walk the history.
    if denying.is_empty() {
        return Vec::new();
    }
    let mut lasting = effects::list(state, group, &group.changes);
    // An undo only cancels another change.
    lasting.retain(|effect| effect.undone_by.is_none() && !effect.is_undo());
    let history = History {
        state,
        group,
        lasting,
    };
    denying
        .into_iter()
        .filter_map(|(revision, denials)| history.find_open(revision, denials))
        .collect()
}

struct History<'a> {
    state: &'a ClusterState,
    group: &'a Group,
    /// The effects that no undo has taken back, newest first.
    lasting: Vec<Effect<'a>>,
}

impl<'a> History<'a> {
    fn find_open(
        &self,
        revision: &'a ConfigRevision,
        denials: &'a Denials,
    ) -> Option<OpenDenials<'a>> {
        let mut suspects = BTreeMap::<&str, Vec<&Edit>>::new();
        let mut may_have_ended = false;
        for (plugin, edits) in &revision.edits.as_ref()?.by_plugin {
            for edit in &edits.first {
                if denials.unrelated_scopes.contains(&edit.scope) {
                    continue;
                }
                if self.is_in_effect(revision, plugin, edit) {
                    suspects.entry(plugin.as_str()).or_default().push(edit);
                } else {
                    may_have_ended = true;
                }
            }
        }
        if suspects.is_empty() {
            return None;
        }

        let change = self.group.change_of_revision(revision.number)?.number;
        let others_may_conflict = self.lasting.iter().enumerate().any(|(index, own)| {
            own.change.number == change
                && !suspects.contains_key(own.plugin)
                && self.lasting[..index]
                    .iter()
                    .any(|later| may_conflict(own, later))
        });
        Some(OpenDenials {
            change,
            revision: revision.number,
            figures: &denials.figures,
            suspects,
            may_have_ended,
            others_may_conflict,
        })
    }

    /// Whether `revision` is the last to have edited this configuration, and its plugin has stayed.
    fn is_in_effect(&self, revision: &ConfigRevision, plugin: &str, edit: &Edit) -> bool {
        if is_suspended(self.state, self.group, plugin)
            || is_outdated(self.group, plugin, revision.at)
        {
            return false;
        }
        self.lasting
            .iter()
            .find(|effect| effect.plugin == plugin && edits_scope(effect, &edit.scope))
            .is_some_and(
                |last| matches!(last.part, Part::Configs(own) if own.number == revision.number),
            )
    }
}

fn find_edits<'a>(effect: &Effect<'a>) -> Option<&'a PluginEdits> {
    match effect.part {
        Part::Configs(revision) => revision.edits.as_ref()?.by_plugin.get(effect.plugin),
        Part::Release(_) => None,
    }
}

/// A plugin has one configuration for each scope.
fn edits_scope(effect: &Effect<'_>, scope: &str) -> bool {
    find_edits(effect).is_some_and(|edits| edits.first.iter().any(|edit| edit.scope == scope))
}

fn may_conflict(own: &Effect<'_>, later: &Effect<'_>) -> bool {
    if later.plugin != own.plugin || later.change.number == own.change.number {
        return false;
    }
    match (find_edits(own), find_edits(later)) {
        (Some(edits), Some(later_edits)) => edits.may_overlap(later_edits),
        _ => true,
    }
}

/// Records that the denials of `revisions` are intended.
///
/// # Errors
/// `GROUP_NOT_FOUND`.
pub(in crate::state) fn accept(
    state: &mut ClusterState,
    group: &GroupName,
    revisions: &BTreeSet<u32>,
) -> Result<Vec<Event>, Rejection> {
    let record = state
        .groups
        .get_mut(group)
        .ok_or_else(|| unknown_group(group))?;
    for number in revisions {
        if let Some(watch) = record.configs.watch_mut(*number) {
            watch.accepts_denials = true;
        }
    }
    Ok(vec![Event::DenialsAccepted {
        group: group.clone(),
    }])
}
