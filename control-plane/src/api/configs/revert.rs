//! The step of an undo that takes one revision of configurations back, and keeps later ones.

use std::collections::BTreeSet;

use kctl_admission::change::conflict;
use kctl_core::state::ClusterState;
use kctl_core::state::changes::{Change, effects, progress};
use kctl_core::state::model::Group;
use kctl_core::state::operation::TrafficCheck;
use kctl_kong_config::compare::Action;
use kctl_kong_config::revert::{self, Conflict};
use kctl_kong_config::review::is_within;
use kctl_shared::change::ChangeStepKind;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::GroupName;
use kctl_shared::proto::v1;
use kctl_shared::suggestion::SuggestedCommand;

use super::ConfigUpdate;
use super::step::{build_update, ensure_no_problem};
use crate::api::Api;

struct PlannedRevert {
    update: ConfigUpdate,
    /// What the reverted revision has changed in Kong.
    written: Vec<v1::ConfigChange>,
}

impl Api {
    /// What step `index` of `undo` would write; nothing if it reverts no revision.
    pub(in crate::api) async fn preview_revert(
        &self,
        group: &GroupName,
        undo: &Change,
        index: usize,
    ) -> Result<Vec<v1::ConfigChange>, Fault> {
        let step = &undo.steps[index];
        let Some(PlannedRevert {
            update,
            mut written,
        }) = self.build_revert(group, undo, index).await?
        else {
            return Ok(Vec::new());
        };
        self.publisher
            .view(|sources| kctl_admission::configs::ensure_writable(sources, group))?;

        // Kong can compare only with the schemas that it runs.
        let follows_other_release = undo.steps[..index].iter().any(|earlier| {
            earlier.kind == ChangeStepKind::Return && !earlier.plugins.is_disjoint(&step.plugins)
        });
        // A comparison would show no difference while Kong still lacks the revision.
        let number = step.reverts.unwrap_or_default();
        let is_unwritten = progress::find_written(&self.copy_configs(group), number).is_none();
        if follows_other_release || is_unwritten {
            written.retain(|edit| step.plugins.contains(&edit.plugin));
            return Ok(written.into_iter().map(invert).collect());
        }

        let mut update = ConfigUpdate {
            dry_run: true,
            base: None,
            ..update
        };
        let comparison = self.apply_without_orphans(&mut update).await?;
        let Some(problem) = comparison.problems.first() else {
            return Ok(comparison.changes);
        };
        let undo = SuggestedCommand::new("undo")
            .arg(undo.undoes.unwrap_or_default())
            .arg("--plugin")
            .arg("NAME")
            .group(group);
        let release = SuggestedCommand::new("plugin undo")
            .arg("NAME")
            .all_nodes()
            .group(group);
        let hint = format!("to undo only another plugin: {undo}; only a release: {release}");
        Err(Fault::new(Code::parse(&problem.code), &problem.message).hint(hint))
    }

    pub(in crate::api) async fn write_revert(
        &self,
        group: &GroupName,
        undo: &Change,
        max_watch_ms: Option<u64>,
    ) -> Result<(), Fault> {
        let Some(PlannedRevert { mut update, .. }) =
            self.build_revert(group, undo, undo.started).await?
        else {
            return Ok(());
        };
        update.max_watch_ms = max_watch_ms;
        let comparison = self.apply_without_orphans(&mut update).await?;
        ensure_no_problem(&comparison, &update.request.entries)
    }

    /// Leaves out the configurations whose route, service or consumer was deleted. No request can
    /// meet them, so they must not keep the rest from returning.
    async fn apply_without_orphans(
        &self,
        update: &mut ConfigUpdate,
    ) -> Result<v1::ConfigComparison, Fault> {
        let comparison = self
            .try_apply(update.clone())
            .await?
            .comparison
            .unwrap_or_default();
        let entries = &mut update.request.entries;
        let orphan_ids: BTreeSet<_> = comparison
            .problems
            .iter()
            .filter(|problem| problem.code == Code::CONFIG_REFERENCE_UNKNOWN)
            .filter_map(|problem| entries.get(problem.index? as usize))
            .map(|entry| entry.id.clone())
            .collect();
        if orphan_ids.is_empty() {
            return Ok(comparison);
        }
        entries.retain(|entry| !orphan_ids.contains(&entry.id));
        Ok(self
            .try_apply(update.clone())
            .await?
            .comparison
            .unwrap_or_default())
    }

    async fn build_revert(
        &self,
        group: &GroupName,
        undo: &Change,
        index: usize,
    ) -> Result<Option<PlannedRevert>, Fault> {
        let step = &undo.steps[index];
        let Some(number) = step.reverts else {
            return Ok(None);
        };
        let configs = self.copy_configs(group);
        let Some((before, after)) = self.load_sets_around(group, &configs, number).await? else {
            let message = format!("revision {number} of the configurations is no longer kept");
            return Err(Fault::new(Code::REVISION_NOT_FOUND, message)
                .hint(SuggestedCommand::new("config history").group(group)));
        };
        let current = self.load_current_set(group, configs.newest()).await?;
        let written = self.load_edits(group, number).await?;
        let revert = revert::plan(&before, &after, &current, &step.plugins, &written);
        self.ensure_no_conflict(group, number, undo, &revert.conflicts)
            .await?;

        let update = ConfigUpdate {
            reverts: Some(number),
            is_rescue: undo.is_rescue,
            base: configs.newest().map(|revision| revision.number),
            check: choose_check(undo, index),
            ..build_update(group, undo, index, revert.request)
        };
        Ok(Some(PlannedRevert { update, written }))
    }

    /// Two entries can differ only in spelling, as with a default that is written out. So a conflict
    /// counts only if another change has edited its configuration after revision `number`.
    async fn ensure_no_conflict(
        &self,
        group: &GroupName,
        number: u32,
        undo: &Change,
        conflicts: &[Conflict],
    ) -> Result<(), Fault> {
        if conflicts.is_empty() {
            return Ok(());
        }
        let record = self
            .consensus
            .with_state(|state| state.groups.get(group).cloned())
            .unwrap_or_default();
        let Some(undone) = record.change_of_revision(number) else {
            return Ok(());
        };
        let later: BTreeSet<_> = record
            .changes
            .iter()
            .filter(|change| change.number != undone.number && change.number != undo.number)
            .flat_map(Change::revisions)
            .filter(|later| *later > number)
            .collect();

        // Name a change whose undo helps, if there is one. It may know the field by another name.
        let lasting = self
            .consensus
            .with_state(|state| list_lasting_revisions(state, &record));
        let same_field = |edit: &v1::ConfigChange| {
            conflicts
                .iter()
                .find(|conflict| edits_field(edit, conflict))
        };
        let same_configuration =
            |edit: &v1::ConfigChange| conflicts.iter().find(|conflict| conflict.id == edit.id);
        let mut cause = self.find_edit(group, &later & &lasting, same_field).await?;
        if cause.is_none() {
            cause = self.find_edit(group, later, same_configuration).await?;
        }
        let Some((revision, found)) = cause else {
            return Ok(());
        };
        Err(conflict(
            group,
            undone,
            record.change_of_revision(revision),
            &found.plugin,
            &found.subject,
        ))
    }
}

/// Never `Enforce`: a rollback would bring back what the user wants to get rid of.
fn choose_check(undo: &Change, index: usize) -> TrafficCheck {
    let is_last_step = index + 1 == undo.steps.len();
    if undo.is_rescue && !is_last_step {
        // The watch would blame this revision for the harm that a later step ends.
        TrafficCheck::Off
    } else {
        TrafficCheck::Report
    }
}

/// The revisions that are in effect, without undos.
fn list_lasting_revisions(state: &ClusterState, group: &Group) -> BTreeSet<u32> {
    effects::list(state, group, &group.changes)
        .into_iter()
        .filter(|effect| effect.undone_by.is_none() && !effect.is_undo())
        .filter_map(|effect| effect.change.steps[effect.step].revision)
        .collect()
}

fn edits_field(edit: &v1::ConfigChange, conflict: &Conflict) -> bool {
    let is_about_all_fields = conflict.field.is_empty() || edit.action != Action::Update;
    edit.id == conflict.id
        && (is_about_all_fields
            || edit
                .fields
                .iter()
                .any(|field| is_within(&field.path, &conflict.field)))
}

fn invert(mut edit: v1::ConfigChange) -> v1::ConfigChange {
    if edit.action == Action::Create {
        edit.action = Action::Delete.into();
    } else if edit.action == Action::Delete {
        edit.action = Action::Create.into();
    }
    for field in &mut edit.fields {
        std::mem::swap(&mut field.old, &mut field.new);
    }
    edit
}
