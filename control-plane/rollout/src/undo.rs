//! Decides what an undo of a change can take back, and what stands in the way of the rest.
//!
//! It judges each effect of the change on its own: what one operation, or one revision of
//! configurations, did to one plugin.
//!
//! Admission makes the steps of an undo from these verdicts. The status and the dashboard read the
//! same verdicts, and offer only an undo that is certain to pass.

pub mod order;
mod releases;

use kctl_protocol::configs::{ConfigReport, Drift};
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
    /// Another writer may have changed the same fields. The state has no values, so only a
    /// comparison with Kong can tell.
    MayConflict,
    /// The leader would reject the undo for now: another change is running on the plugin, or the
    /// former release is not allowed, for example because the group has pinned another version.
    Hindered,
    Refused(UndoObstacle<'a>),
}

#[derive(Clone, Copy, Debug)]
pub enum UndoObstacle<'a> {
    /// The effect has ended harm to clients, which its undo would bring back.
    ReturnsToHarm,
    /// kctl no longer keeps the former state.
    Forgotten,
    /// kctl has taken over a copy of the plugin that it cannot restore.
    Adopted,
    /// The group has got another release since. Holds the change that brought it, if known.
    Replaced(Option<&'a ChangeRecord>),
    /// The undo would remove the plugin, and so delete what the given change has configured.
    Configured(&'a ChangeRecord),
}

/// Judges undos of the changes in one group's history.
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
            // kctl has only taken existing configurations over, which changes nothing for clients.
            _ if effect.only_adopts() => UndoVerdict::Nothing,
            ChangePart::Release(operation) => self.judge_release(effect, operation),
            ChangePart::Configs(revision) => self.judge_configs(effect, revision),
        }
    }

    /// Whether `kctl undo` will accept the change, as far as the leader knows. With `plugins`, it
    /// takes back only these.
    pub fn is_certain(&self, change: &ChangeRecord, plugins: &[String]) -> bool {
        // Even without effects, an undo stops the change's further steps, though not its way back.
        let mut has_work = change
            .next_step()
            .is_some_and(|step| step.takes_back.is_none());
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
        // A rescue is an undo that began during harm. Taking it back would bring the harm back.
        has_work && !change.is_rescue
    }

    /// The revisions after `revision` that are in effect, newest first. Leaves out those of its
    /// own change, and repairs, which only bring back values that kctl had set before.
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
        let is_first_revision = revision.number <= 1;
        if !is_first_revision && configs.revision_before(revision).is_none() {
            return UndoVerdict::Refused(UndoObstacle::Forgotten);
        }

        let mut reports = list_reports(self.state, self.fleet, self.name, configs);
        if self.is_edited_later(effect, revision)
            || self.has_uncancelled_edits(effect, revision)
            || self.has_refused_configs(revision)
            || reports.any(|report| shows_conflict(report, effect))
        {
            UndoVerdict::MayConflict
        } else {
            UndoVerdict::TakeBack
        }
    }

    /// Whether a later revision that is still in effect may have edited the same fields.
    fn is_edited_later(&self, effect: &PartEffect<'_>, revision: &ConfigRevision) -> bool {
        self.list_later_revisions(revision.number)
            .filter(|later| later.plugin == effect.plugin)
            .any(|later| may_overlap(effect.edits(), later.edits()))
    }

    /// Whether a revision of a later change may leave the plugin with other values, even if it is
    /// an undo or was undone. Such pairs normally cancel out, so `is_edited_later` skips them.
    fn has_uncancelled_edits(&self, effect: &PartEffect<'_>, revision: &ConfigRevision) -> bool {
        let revisions = self.group.configs.revisions.iter();
        revisions
            .filter(|later| later.number > revision.number)
            .filter(|later| effect.change.revisions().all(|own| own != later.number))
            .any(|later| {
                follows_drift(later, effect.plugin) || undoes_older(later, revision.number, effect)
            })
    }

    /// Whether Kong rejected configurations, of any plugin, when it got the revision. Kong's values
    /// then differ from kctl's, although agents report no drift.
    fn has_refused_configs(&self, revision: &ConfigRevision) -> bool {
        // `applied` is set once Kong has a revision, and lists the rejected configurations. If the
        // revision was superseded before Kong had it, the first later one that Kong got counts.
        let revisions = self.group.configs.revisions.iter();
        let refused = revisions
            .filter(|later| later.number >= revision.number)
            .find_map(|later| later.applied.as_ref());
        refused.is_some_and(|refused| !refused.is_empty())
    }
}

/// Whether others had changed the plugin's configurations in Kong before `revision` did. Its
/// recorded edits compare with Kong, so they do not tell how kctl's own values changed.
fn follows_drift(revision: &ConfigRevision, plugin: &str) -> bool {
    let edits = revision.edits.as_ref();
    edits.is_some_and(|edits| edits.meets_drift.contains(plugin))
}

/// Whether `later` takes back (`reverts`) or returns to (`undo_to`) a revision before `revision`,
/// and may have edited the same fields as `effect`.
fn undoes_older(later: &ConfigRevision, revision: u32, effect: &PartEffect<'_>) -> bool {
    let mut targets = later.reverts.iter().chain(&later.undo_to);
    let has_older_target = targets.any(|target| *target < revision);
    let edits = later.edits_of(effect.plugin);
    has_older_target && edits.is_some() && may_overlap(effect.edits(), edits)
}

/// Whether two revisions may edit the same field. Unknown edits may be any.
fn may_overlap(own: Option<&PluginEdits>, later: Option<&PluginEdits>) -> bool {
    own.zip(later)
        .is_none_or(|(own, later)| own.may_overlap(later))
}

/// Whether an agent reports that Kong may lack what the effect wrote: Kong has rejected any
/// configuration, or others have removed kctl's tag or edited the same fields.
fn shows_conflict(report: &ConfigReport, effect: &PartEffect<'_>) -> bool {
    let edits = effect.edits();
    // An undo does not delete a configuration that another tool has written without kctl's tag.
    let is_untagged = report.untagged.contains(effect.plugin);
    // `other_edits` are further edits by other tools, which users are not shown as drift.
    let mut differences = report
        .drift
        .iter()
        .chain(&report.other_edits)
        .filter(|drift| drift.plugin == effect.plugin);
    !report.refused.is_empty()
        || (is_untagged && edits.is_none_or(may_edit_whole_config))
        || differences.any(|drift| edits.is_none_or(|edits| may_touch(edits, drift)))
}

/// An edit without `fields` is about a whole configuration. Only the `first` edits are recorded;
/// `more` counts the others, which may be of any kind.
fn may_edit_whole_config(edits: &PluginEdits) -> bool {
    edits.more > 0 || edits.first.iter().any(|edit| edit.fields.is_empty())
}

/// Whether the edits may be to a field that has drifted. An empty scope or list of fields may stand
/// for any.
fn may_touch(edits: &PluginEdits, drift: &Drift) -> bool {
    let has_drifted_field = |edit: &EditSummary| {
        let paths = drift.fields.iter();
        let mut fields = paths.map(|path| path.trim_prefix("config."));
        edit.fields.is_empty()
            || drift.fields.is_empty()
            || fields.any(|field| edit.fields.contains(field))
    };
    let mut recorded = edits.first.iter();
    edits.more > 0
        || drift.scope.is_empty()
        || recorded.any(|edit| edit.scope == drift.scope && has_drifted_field(edit))
}
