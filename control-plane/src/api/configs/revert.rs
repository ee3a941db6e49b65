//! The step of an undo that takes one revision of configurations back, and keeps later ones.

use kctl_admission::change::conflict;
use kctl_core::state::changes::{Change, progress};
use kctl_core::state::configs::Configs;
use kctl_core::state::operation::TrafficCheck;
use kctl_kong_config::compare::Action;
use kctl_kong_config::revert::{self, Conflict};
use kctl_shared::change::ChangeStepKind;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::GroupName;
use kctl_shared::proto::v1;
use kctl_shared::suggestion::SuggestedCommand;

use super::ConfigUpdate;
use super::step::build_update;
use crate::api::Api;

impl Api {
    /// What step `index` of `undo` would write; nothing if it reverts no revision.
    pub(in crate::api) async fn preview_revert(
        &self,
        group: &GroupName,
        undo: &Change,
        index: usize,
    ) -> Result<Vec<v1::ConfigChange>, Fault> {
        let step = &undo.steps[index];
        let Some(update) = self.build_revert(group, undo, index).await? else {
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
            let mut edits = self.load_edits(group, number).await?;
            edits.retain(|edit| step.plugins.contains(&edit.plugin));
            return Ok(edits.into_iter().map(invert).collect());
        }

        let accepted = self
            .try_apply(ConfigUpdate {
                dry_run: true,
                base: None,
                ..update
            })
            .await?;
        let comparison = accepted.comparison.unwrap_or_default();
        let Some(problem) = comparison.problems.first() else {
            return Ok(comparison.changes);
        };
        let undo = SuggestedCommand::new("undo")
            .arg(undo.undoes.unwrap_or_default())
            .arg("--plugin")
            .arg("NAME")
            .group(group);
        Err(Fault::new(Code::parse(&problem.code), &problem.message)
            .hint(format!("to undo only another plugin: {undo}")))
    }

    pub(in crate::api) async fn write_revert(
        &self,
        group: &GroupName,
        undo: &Change,
    ) -> Result<(), Fault> {
        match self.build_revert(group, undo, undo.started).await? {
            Some(update) => self.apply_step(update).await,
            None => Ok(()),
        }
    }

    async fn build_revert(
        &self,
        group: &GroupName,
        undo: &Change,
        index: usize,
    ) -> Result<Option<ConfigUpdate>, Fault> {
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
        let revert = revert::plan(&before, &after, &current, &step.plugins);
        self.ensure_no_conflict(group, &configs, number, undo, &revert.conflicts)
            .await?;

        Ok(Some(ConfigUpdate {
            reverts: Some(number),
            is_rescue: undo.is_rescue,
            base: configs.newest().map(|revision| revision.number),
            // A rollback would bring back what the user wants to get rid of.
            check: TrafficCheck::Report,
            ..build_update(group, undo, index, revert.request)
        }))
    }

    /// Two entries can differ only in spelling, as with a default that is written out. So a conflict
    /// counts only if another change has edited its configuration after revision `number`.
    async fn ensure_no_conflict(
        &self,
        group: &GroupName,
        configs: &Configs,
        number: u32,
        undo: &Change,
        conflicts: &[Conflict],
    ) -> Result<(), Fault> {
        let find_change = |revision| {
            self.consensus.with_state(|state| {
                state
                    .groups
                    .get(group)?
                    .change_of_revision(revision)
                    .cloned()
            })
        };
        let Some(undone) = find_change(number) else {
            return Ok(());
        };
        let later = configs
            .revisions
            .iter()
            .map(|revision| revision.number)
            .filter(|later| {
                *later > number
                    && !undone
                        .revisions()
                        .chain(undo.revisions())
                        .any(|own| own == *later)
            })
            .collect();
        let ids = conflicts
            .iter()
            .map(|conflict| conflict.id.as_str())
            .collect();
        if let Some((revision, edit)) = self.find_edit_of(group, later, &ids).await?
            && let Some(found) = conflicts.iter().find(|conflict| conflict.id == edit.id)
        {
            return Err(conflict(
                group,
                &undone,
                find_change(revision).as_ref(),
                &found.plugin,
                &found.subject,
            ));
        }
        Ok(())
    }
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
