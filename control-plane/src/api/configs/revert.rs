//! Builds, previews and writes a revert: a revision that inverts the edits of an earlier one, and
//! keeps later edits. For `kctl undo --to`, it restores a whole earlier revision instead.
//!
//! A revert has a conflict where a value was changed again since, with kctl or without it.

use std::collections::BTreeSet;

use kctl_admission::change::steps::has_plugin;
use kctl_admission::change::{conflict, repeat_undo};
use kctl_admission::configs::step::ensure_no_problem;
use kctl_admission::configs::undo::{build_revert, list_reverted_plugins};
use kctl_admission::configs::update::ConfigUpdate;
use kctl_admission::revision::list_lasting_revisions;
use kctl_kong_config::edit::Conflict;
use kctl_kong_config::exchange;
use kctl_kong_config::revert::{self, Undone};
use kctl_protocol::attention::join_names;
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::configs::is_outdated;

use super::ConfigApi;

impl ConfigApi {
    /// Builds the request that takes back what revision `number` did to `plugins`.
    async fn request_revert(
        &self,
        group: &GroupName,
        number: u32,
        plugins: &BTreeSet<String>,
        overwrites: bool,
    ) -> Result<exchange::ConfigRequest, Fault> {
        let Some((edits, set)) = self.revisions.load_unmasked_edits(group, number).await? else {
            return Err(explain_forgotten(group));
        };
        // The later revisions whose edits are still in effect.
        let lasting = self
            .member
            .view(|sources| list_lasting_revisions(sources, group, number, plugins));
        let mut later = Vec::new();
        for revision in lasting {
            later.extend(self.revisions.load_edits(group, revision).await?);
        }
        let undone = Undone {
            edits: &edits,
            set: &set,
            later: &later,
        };
        Ok(revert::take_back(undone, plugins, overwrites))
    }

    /// Builds the request that gives `plugins` the configurations of revision `number`.
    async fn request_return(
        &self,
        group: &GroupName,
        number: u32,
        plugins: &BTreeSet<String>,
    ) -> Result<exchange::ConfigRequest, Fault> {
        let configs = self.revisions.copy_configs(group);
        // Revision 0 is the time before the first one, with an empty set.
        let target = configs.revision(number);
        if number > 0 && target.is_none() {
            return Err(explain_forgotten(group));
        }
        let digest = target.map(|target| target.set);
        let mut old_set = self.revisions.load_set(group, digest).await?;
        // Take the ids before any is dropped: they tell which configurations kctl adopted later.
        let ids_at_target = old_set.ids();
        // Do not restore the configurations of a plugin that was removed and installed anew after
        // the target revision. The removal has deleted them.
        self.member.with_state(|state| {
            if let Some((record, target)) = state.groups.get(group).zip(target) {
                old_set.forget(|entry| is_outdated(record, &entry.name, target.at));
            }
        });
        let current_set = self
            .revisions
            .load_current_set(group, configs.newest())
            .await?;
        // The plugins whose configurations must be left alone, such as removed ones.
        let suspended = &self.revisions.list_suspended_plugins(group, &old_set)
            | &self.revisions.list_suspended_plugins(group, &current_set);
        let plugins = plugins - &suspended;
        Ok(revert::return_to(
            old_set,
            &ids_at_target,
            current_set,
            &plugins,
        ))
    }

    /// What step `index` of `undo` would write; nothing if it reverts no revision.
    pub async fn preview_revert(
        &self,
        group: &GroupName,
        undo: &ChangeRecord,
        index: usize,
        options: &v1::ConfigStepRequest,
    ) -> Result<Vec<v1::ConfigChange>, Fault> {
        let step = &undo.steps[index];
        if step.kind != ChangeStepKind::Revert {
            return Ok(Vec::new());
        }
        let update = self.build_revert(group, undo, index, options).await?;
        self.member
            .view(|sources| kctl_admission::configs::ensure_writable(sources, group))?;

        // Kong can compare only with the schemas that it runs, and an earlier step may bring
        // another release back.
        let follows_other_release = undo.steps[..index].iter().any(|earlier| {
            earlier.kind == ChangeStepKind::Return && !earlier.plugins.is_disjoint(&step.plugins)
        });
        if follows_other_release {
            return match options.to_revision {
                Some(target) => self.preview_return(update, target, &step.plugins).await,
                None => self.invert_edits(group, step.reverts, &step.plugins).await,
            };
        }

        let comparison = self.compare_dry(update).await?;
        let Some(problem) = comparison.problems.first() else {
            return Ok(comparison.changes);
        };
        let command = match undo.returns_to {
            Some(target) => SuggestedCommand::new("undo").arg("--to").arg(target),
            None => repeat_undo(undo.undoes.unwrap_or_default(), &[]),
        };
        let undo = command.arg("--plugin").arg("NAME").group(group);
        let hint = format!("to undo only another plugin: {undo}");
        Err(Fault::new(Code::parse(&problem.code), &problem.message).hint(hint))
    }

    /// What the return to revision `target` would write once `plugins` have their former releases.
    async fn preview_return(
        &self,
        update: ConfigUpdate,
        target: u32,
        plugins: &BTreeSet<String>,
    ) -> Result<Vec<v1::ConfigChange>, Fault> {
        let group = &update.group.clone();
        let newest = self.revisions.newest_number(group).unwrap_or(0);
        let mut comparison = self.compare_dry(update.clone()).await?;
        let mut uncompared = plugins.clone();
        if comparison.problems.is_empty() {
            // Only the configurations of a removed plugin are left out of a comparison.
            self.member
                .with_state(|state| uncompared.retain(|plugin| !has_plugin(state, group, plugin)));
        } else {
            // A running release rejects the former values. It still accepts the newest ones, and
            // comparing those shows which edits of other tools the return overwrites.
            let request = self.request_return(group, newest, plugins).await?;
            comparison = self.compare_dry(ConfigUpdate { request, ..update }).await?;
        }
        let undone = (target + 1..=newest).rev();
        let mut changes = comparison.changes;
        changes.extend(self.invert_edits(group, undone, &uncompared).await?);
        Ok(changes)
    }

    /// The stored edits of `plugins` in these revisions, each inverted.
    async fn invert_edits(
        &self,
        group: &GroupName,
        revisions: impl IntoIterator<Item = u32, IntoIter: Send>,
        plugins: &BTreeSet<String>,
    ) -> Result<Vec<v1::ConfigChange>, Fault> {
        let mut written = Vec::new();
        for number in revisions {
            written.extend(self.revisions.load_edits(group, number).await?);
        }
        written.retain(|edit| plugins.contains(&edit.plugin));
        Ok(written.into_iter().map(revert::invert_view).collect())
    }

    async fn compare_dry(&self, update: ConfigUpdate) -> Result<v1::ConfigComparison, Fault> {
        let update = ConfigUpdate {
            dry_run: true,
            base: None,
            ..update
        };
        Ok(self.try_apply(update).await?.comparison.unwrap_or_default())
    }

    /// Commits the revert that is the next step of `undo`.
    pub async fn write_revert(
        &self,
        group: &GroupName,
        undo: &ChangeRecord,
        options: &v1::ConfigStepRequest,
    ) -> Result<(), Fault> {
        let update = self
            .build_revert(group, undo, undo.started, options)
            .await?;
        let comparison = self.try_apply(update).await?.comparison.unwrap_or_default();
        ensure_no_problem(&comparison, &[])
    }

    async fn build_revert(
        &self,
        group: &GroupName,
        undo: &ChangeRecord,
        index: usize,
        options: &v1::ConfigStepRequest,
    ) -> Result<ConfigUpdate, Fault> {
        let step = &undo.steps[index];
        let base = self.revisions.newest_number(group);
        let request = match options.to_revision {
            Some(target) => self.request_return(group, target, &step.plugins).await?,
            None => {
                let number = step.reverts.unwrap_or_default();
                let plugins = self
                    .member
                    .with_state(|state| list_reverted_plugins(state, group, undo, index));
                self.request_revert(group, number, &plugins, options.overwrite)
                    .await?
            }
        };
        Ok(self
            .member
            .with_state(|state| build_revert(state, group, (undo, index), options, request, base)))
    }

    /// Rejects a revert with conflicts, and names the change that caused them if it is known.
    pub(super) async fn ensure_no_conflict(
        &self,
        update: &ConfigUpdate,
        conflicts: &[Conflict],
    ) -> Result<(), Fault> {
        let name = &update.group;
        let (Some(command), Some(number)) = (&update.command, update.reverts) else {
            return Ok(());
        };
        let revert = update.request.revert.as_ref();
        if conflicts.is_empty() || revert.is_none_or(|revert| revert.overwrites) {
            return Ok(());
        }

        let plugins: BTreeSet<_> = conflicts
            .iter()
            .map(|conflict| conflict.plugin.clone())
            .collect();
        let cause = self.find_cause(name, number, &plugins, conflicts).await?;
        let subject = match cause {
            Some((_, conflict)) => conflict.subject(),
            None => join_names(&Vec::from_iter(conflicts.iter().map(Conflict::subject))),
        };

        self.member.view(|sources| {
            let group = sources.state.groups.get(name);
            let (group, undone) = group
                .and_then(|group| Some((group, group.change_of_revision(number)?)))
                .ok_or_else(|| explain_forgotten(name))?;
            Err(conflict(
                &sources.undo_planner(name, group, &group.changes),
                undone,
                cause.and_then(|(revision, _)| group.change_of_revision(revision)),
                &plugins.iter().map(String::as_str).collect(),
                &subject,
                command.clone(),
            ))
        })
    }

    /// Finds a revision after `number` that has caused one of the conflicts, and that conflict.
    /// Prefers a revision that is still in effect, because undoing it helps.
    async fn find_cause<'a>(
        &self,
        group: &GroupName,
        number: u32,
        plugins: &BTreeSet<String>,
        conflicts: &'a [Conflict],
    ) -> Result<Option<(u32, &'a Conflict)>, Fault> {
        let find_conflict = |edit: &v1::ConfigChange| {
            let mut from_kctl = conflicts.iter().filter(|conflict| conflict.is_from_kctl);
            from_kctl.find(|conflict| revert::explains(edit, conflict))
        };
        let in_effect = self
            .member
            .view(|sources| list_lasting_revisions(sources, group, number, plugins));
        let cause = self
            .revisions
            .find_edit(group, in_effect, find_conflict)
            .await?;
        if cause.is_some() || !conflicts.iter().any(|conflict| conflict.is_from_kctl) {
            return Ok(cause);
        }

        let newest = self.revisions.newest_number(group).unwrap_or(0);
        let later = (number + 1..=newest).collect();
        self.revisions.find_edit(group, later, find_conflict).await
    }
}

fn explain_forgotten(group: &GroupName) -> Fault {
    let message = "kctl no longer keeps the former configurations";
    Fault::new(Code::REVISION_NOT_FOUND, message)
        .hint(SuggestedCommand::new("history").group(group))
}
