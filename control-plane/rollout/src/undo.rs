//! Decides which parts of a change can be taken back, and what stands in the way of the others.
//!
//! Admission makes the steps of an undo from these verdicts. The status and the dashboard read the
//! same verdicts, and offer only an undo that is certain to pass.

mod releases;

use kctl_protocol::configs::Drift;
use kctl_protocol::name::GroupName;
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::changes::effects::{self, ChangePart, PartEffect};
use kctl_state::state::configs::{ConfigRevision, EditSummary, PluginEdits, has_lost_configs};
use kctl_state::state::model::{ClusterState, Group};

use crate::configs::list_reports;
use crate::fleet::Fleet;

/// What an undo does about one effect of a change.
#[derive(Clone, Copy, Debug)]
pub enum UndoVerdict<'a> {
    TakeBack,
    /// The effect has no undo, or the group has the former state already.
    Nothing,
    /// The configurations have gone with their plugin.
    PluginRemoved,
    /// Another writer may have changed the same fields. The state has no values, so only a comparison
    /// with Kong can tell.
    MayConflict,
    /// The dry run of the step will reject it, unless the user forces it or waits.
    Hindered,
    Refused(UndoObstacle<'a>),
}

#[derive(Clone, Copy, Debug)]
pub enum UndoObstacle<'a> {
    /// The effect has ended harm to clients.
    ReturnsToHarm,
    /// kctl no longer keeps the former state.
    Forgotten,
    /// kctl has taken over a copy of the plugin that it cannot restore.
    Adopted,
    /// The group has another release, from this change if the history knows it.
    Replaced(Option<&'a ChangeRecord>),
    /// The removal of the plugin would delete what this change has configured.
    Configured(&'a ChangeRecord),
}

/// The kept changes of one group.
#[derive(Debug)]
pub struct UndoPlanner<'a> {
    pub state: &'a ClusterState,
    pub fleet: &'a Fleet,
    pub now: Timestamp,
    pub name: &'a GroupName,
    pub group: &'a Group,
    pub changes: &'a [ChangeRecord],
    /// Newest first.
    pub effects: Vec<PartEffect<'a>>,
    /// The effects that later changes have not cancelled.
    lasting: Vec<PartEffect<'a>>,
}

impl<'a> UndoPlanner<'a> {
    pub fn new(
        state: &'a ClusterState,
        fleet: &'a Fleet,
        now: Timestamp,
        (name, group): (&'a GroupName, &'a Group),
        changes: &'a [ChangeRecord],
    ) -> Self {
        let effects = effects::list(state, group, changes);
        Self {
            state,
            fleet,
            now,
            name,
            group,
            changes,
            lasting: effects::list_lasting(&effects),
            effects,
        }
    }

    /// The effects of a change that no undo has taken back, newest first.
    pub fn list_effects(&self, change: u32) -> impl Iterator<Item = &PartEffect<'a>> {
        let effects = self.effects.iter();
        effects.filter(move |effect| effect.change.number == change && effect.undone_by.is_none())
    }

    pub fn judge(&self, effect: &PartEffect<'_>) -> UndoVerdict<'a> {
        match effect.part {
            _ if effect.has_ended_harm(self.state, self.group) => {
                UndoVerdict::Refused(UndoObstacle::ReturnsToHarm)
            }
            _ if effect.only_adopts() => UndoVerdict::Nothing,
            ChangePart::Release(operation) => self.judge_release(effect, operation),
            ChangePart::Configs(revision) => self.judge_configs(effect, revision),
        }
    }

    /// Whether `kctl undo` will accept the change, as far as the leader knows. With `plugins`, it
    /// takes back only these.
    pub fn is_certain(&self, change: &ChangeRecord, plugins: &[String]) -> bool {
        let mut has_work = change.next_step().is_some();
        for effect in self.list_effects(change.number) {
            if !plugins.is_empty() && !plugins.iter().any(|name| name == effect.plugin) {
                continue;
            }
            match self.judge(effect) {
                UndoVerdict::TakeBack => has_work = true,
                UndoVerdict::Nothing | UndoVerdict::PluginRemoved => {}
                UndoVerdict::MayConflict | UndoVerdict::Hindered | UndoVerdict::Refused(_) => {
                    return false;
                }
            }
        }
        has_work && !change.is_rescue
    }

    /// The revisions after `revision` that are in effect, except those of its own change and of
    /// repairs. Newest first.
    pub fn list_later_revisions(&self, revision: u32) -> impl Iterator<Item = &PartEffect<'a>> {
        let own = self.group.change_of_revision(revision);
        self.lasting.iter().filter(move |later| {
            matches!(later.part, ChangePart::Configs(other) if other.number > revision)
                && own.is_none_or(|own| own.number != later.change.number)
                && !later.is_repair()
        })
    }

    fn judge_configs(&self, effect: &PartEffect<'_>, revision: &ConfigRevision) -> UndoVerdict<'a> {
        let plugin = effect.plugin;
        if has_lost_configs(self.state, self.group, plugin, revision.at) {
            return UndoVerdict::PluginRemoved;
        }
        let configs = &self.group.configs;
        if revision.number > 1 && configs.revision_before(revision).is_none() {
            return UndoVerdict::Refused(UndoObstacle::Forgotten);
        }

        if self.is_edited_later(effect, revision) || self.is_edited_by_others(effect, revision) {
            UndoVerdict::MayConflict
        } else {
            UndoVerdict::TakeBack
        }
    }

    fn is_edited_later(&self, effect: &PartEffect<'_>, revision: &ConfigRevision) -> bool {
        let plugin = effect.plugin;
        let overlaps = |later: Option<&PluginEdits>| {
            let both = effect.edits().zip(later);
            both.is_none_or(|(own, later)| own.may_overlap(later))
        };
        let mut lasting = self.list_later_revisions(revision.number);
        if lasting.any(|later| later.plugin == plugin && overlaps(later.edits())) {
            return true;
        }

        // A change and its undo cancel out only if both came later, and met no other writer.
        let revisions = self.group.configs.revisions.iter();
        let mut later_revisions = revisions.filter(|later| later.number > revision.number);
        later_revisions.any(|later| {
            let mut targets = later.reverts.iter().chain(&later.undo_to);
            let reaches_back = targets.any(|target| *target < revision.number);
            let edits = later.edits_of(plugin);
            let is_own = effect.change.revisions().any(|own| own == later.number);
            let all_edits = later.edits.as_ref();
            let met_drift = all_edits.is_some_and(|all| all.meets_drift.contains(plugin));
            !is_own && (met_drift || (reaches_back && edits.is_some() && overlaps(edits)))
        })
    }

    fn is_edited_by_others(&self, effect: &PartEffect<'_>, revision: &ConfigRevision) -> bool {
        let plugin = effect.plugin;
        let configs = &self.group.configs;
        let own = effect.edits();
        let has_whole_edit = own
            .is_none_or(|own| own.more > 0 || own.first.iter().any(|edit| edit.fields.is_empty()));
        // A revision that was superseded before Kong had it is concluded with a later one.
        let revisions = configs.revisions.iter();
        let refused = revisions
            .filter(|later| later.number >= revision.number)
            .find_map(|later| later.applied.as_ref());

        // A configuration that Kong has refused is not among the drift.
        refused.is_some_and(|refused| !refused.is_empty())
            || list_reports(self.state, self.fleet, self.name, configs).any(|report| {
                let drift = report.drift.iter().chain(&report.other_edits);
                let mut drift = drift.filter(|drift| drift.plugin == plugin);
                !report.refused.is_empty()
                    || (has_whole_edit && report.untagged.contains(plugin))
                    || drift.any(|drift| own.is_none_or(|own| may_touch(own, drift)))
            })
    }
}

fn may_touch(edits: &PluginEdits, drift: &Drift) -> bool {
    let has_drifted_field = |edit: &EditSummary| {
        let mut fields = drift.fields.iter();
        edit.fields.is_empty()
            || drift.fields.is_empty()
            || fields.any(|path| {
                edit.fields
                    .contains(path.strip_prefix("config.").unwrap_or(path))
            })
    };
    let mut named = edits.first.iter();
    edits.more > 0
        || drift.scope.is_empty()
        || named.any(|edit| edit.scope == drift.scope && has_drifted_field(edit))
}
