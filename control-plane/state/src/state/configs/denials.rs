//! Says which [`Denials`] are still a problem, and lets a person accept them. A revision of
//! configurations has denials if it has turned successful requests into 4xx answers.
//!
//! The suspects are those of its edits that may cover the denied routes. The denials are open until
//! a person accepts them, or no suspect is in effect any more. This is derived from the history, so
//! they return if the change that ended them is undone.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::GroupName;

use super::{ConfigRevision, Denials, EditSummary, has_lost_configs};
use crate::state::changes::effects::{self, ChangePart, PartEffect};
use crate::state::command::{Event, Rejection};
use crate::state::model::{ClusterState, Group};
use crate::state::rejections::unknown_group;

#[derive(Debug)]
pub struct OpenDenials<'a> {
    pub change: u32,
    pub revision: u32,
    /// A sentence with the numbers of 4xx answers before and after the revision.
    pub figures: &'a str,
    /// The edits that may cause them and are in effect, by plugin.
    pub suspects: BTreeMap<&'a str, Vec<&'a EditSummary>>,
    /// Later changes have edited its configurations, which may have ended the denials.
    pub may_have_ended: bool,
}

/// Lists the open denials of a group, newest first. They come from the recorded outcome of a
/// revision's watch, or else from `live_denials`: those that traffic shows now, by revision.
pub fn list_open<'a>(
    state: &'a ClusterState,
    group: &'a Group,
    live_denials: &'a BTreeMap<u32, Denials>,
) -> Vec<OpenDenials<'a>> {
    let denying: Vec<_> = group
        .configs
        .revisions
        .iter()
        .rev()
        // Skips undos, revisions whose watch is not enforced, and denials that a person accepted.
        .filter(|revision| revision.checks_denials())
        .filter_map(|revision| {
            let recorded = revision
                .outcome()
                .and_then(|outcome| outcome.denials.as_ref());
            Some((revision, recorded.or(live_denials.get(&revision.number))?))
        })
        .collect();
    // Every status request calls this, so the usual case must not walk the history.
    if denying.is_empty() {
        return Vec::new();
    }
    let lasting = effects::list_lasting(&effects::list(state, group, &group.changes));
    let history = History {
        state,
        group,
        lasting,
        live_denials,
    };
    denying
        .into_iter()
        .filter_map(|(revision, denials)| history.find_open(revision, denials))
        .collect()
}

struct History<'a> {
    state: &'a ClusterState,
    group: &'a Group,
    /// What each operation or revision did to each plugin, newest first, unless it was undone.
    lasting: Vec<PartEffect<'a>>,
    live_denials: &'a BTreeMap<u32, Denials>,
}

impl<'a> History<'a> {
    /// Collects the revision's suspects that are in effect. `None` if there are none.
    fn find_open(
        &self,
        revision: &'a ConfigRevision,
        denials: &'a Denials,
    ) -> Option<OpenDenials<'a>> {
        let mut suspects = BTreeMap::<&str, Vec<&EditSummary>>::new();
        let mut was_edited_since = false;
        let is_still_denying = self.live_denials.contains_key(&revision.number);
        for (plugin, edits) in &revision.edits.as_ref()?.by_plugin {
            // To keep the state small, a revision records only the `first` edits of each plugin.
            for edit in &edits.first {
                if denials.unrelated_scopes.contains(&edit.scope) {
                    continue;
                }
                let Some(later_edits) = self.list_later_edits(revision, plugin, edit) else {
                    // The edit is no longer in effect.
                    was_edited_since = true;
                    continue;
                };
                was_edited_since |= !later_edits.is_empty();
                // An overwritten edit stays a suspect only while traffic still shows denials.
                let may_be_overwritten = later_edits.iter().any(|later| later.may_replace(edit));
                if is_still_denying || !may_be_overwritten {
                    suspects.entry(plugin.as_str()).or_default().push(edit);
                }
            }
        }
        if suspects.is_empty() {
            return None;
        }

        let change = self.group.change_of_revision(revision.number)?.number;
        Some(OpenDenials {
            change,
            revision: revision.number,
            figures: &denials.figures,
            suspects,
            may_have_ended: was_edited_since && !is_still_denying,
        })
    }

    /// The lasting edits of the same configuration since `revision`. `None` if its `edit` was
    /// undone, or if its plugin was removed since.
    fn list_later_edits(
        &self,
        revision: &ConfigRevision,
        plugin: &str,
        edit: &EditSummary,
    ) -> Option<Vec<&'a EditSummary>> {
        if has_lost_configs(self.state, self.group, plugin, revision.at) {
            return None;
        }
        // Go back in time until `revision`. If that is not among the lasting effects, it was
        // undone.
        let mut later_edits = Vec::new();
        for effect in self.lasting.iter().filter(|effect| effect.plugin == plugin) {
            if effect.part.is(ChangePart::Configs(revision)) {
                return Some(later_edits);
            }
            let edits = effect.edits().into_iter().flat_map(|edits| &edits.first);
            // A plugin has one configuration for each scope.
            later_edits.extend(edits.filter(|later| later.scope == edit.scope));
        }
        None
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
