//! Turns a requested change of plugin configurations into a new revision.
//!
//! The leader compares the request with Kong, stores the resulting set, and commits a revision that
//! refers to it. Agents change Kong afterwards. If another request commits first, all this is
//! retried, but not the rehearsal.

use std::collections::BTreeSet;

use futures_util::future::try_join;
use kctl_admission::change::{ensure_no_second_effect, ensure_valid_retry};
use kctl_admission::configs::compared::ComparedRequest;
use kctl_admission::configs::refuse_harm;
use kctl_admission::configs::update::ConfigUpdate;
use kctl_kong_config::exchange::Json;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_state::state::command::{Command, Event};

use super::ConfigApi;
use super::store::store_set_json;
use crate::api::internal_error;

/// How often a request is merged anew when others commit first. Among concurrent requests, the
/// first attempt usually loses, because it includes the rehearsal.
const MAX_ATTEMPTS: usize = 9;
/// The revision in a response if nothing was stored. Real numbers begin at 1.
const NO_REVISION: u32 = 0;

impl ConfigApi {
    /// Applies the update. Retries if another request commits first, unless the user has approved
    /// one exact comparison.
    pub(super) async fn apply_configs(
        &self,
        update: ConfigUpdate,
    ) -> Result<v1::ConfigsAccepted, Fault> {
        let may_retry = update.approved_fingerprint.is_none();
        if !update.dry_run {
            self.wait_for_write(&update.group).await;
        }
        // The last attempt follows the loop, and returns its result in any case.
        for _ in 1..MAX_ATTEMPTS {
            match self.try_apply(update.clone()).await {
                Err(fault) if may_retry && fault.code == Code::CONFIG_CHANGED => {}
                result => return result,
            }
        }
        self.try_apply(update).await
    }

    /// Makes one attempt. Stores nothing in a dry run, if nothing changes, or if the comparison
    /// or the rehearsal finds problems.
    pub(super) async fn try_apply(
        &self,
        update: ConfigUpdate,
    ) -> Result<v1::ConfigsAccepted, Fault> {
        // The intent is a hash of the state that an `apply` asks for.
        if let Some(intent) = &update.intent {
            self.member
                .view(|sources| ensure_valid_retry(sources, &update.group, &update.key, intent))?;
        }
        // Recognize a retry first: its own revision may have changed Kong, which would make its
        // plan look out of date.
        if let Some(revision) = self
            .member
            .with_state(|state| update.find_own_revision(state))
        {
            return Ok(v1::ConfigsAccepted {
                comparison: None,
                revision,
            });
        }

        if !update.dry_run {
            self.member
                .view(|sources| kctl_admission::configs::ensure_writable(sources, &update.group))?;
        }

        let compared = self.compare_and_rehearse(&update).await?;
        let newest_revision = compared.base;
        // The update may require that a certain revision is still the newest.
        if update.base.is_some_and(|base| base != newest_revision) {
            let message = "a newer change of configurations has come";
            return Err(Fault::new(Code::CONFIG_CHANGED, message));
        }
        if !(update.is_way_back && compared.needs_revision()) {
            self.ensure_no_conflict(&update, &compared.answer.conflicts)
                .await?;
        }
        let mut comparison = self.comparison_view(&compared, update.check);
        if update.is_undo() {
            compared.name_entries_in_problems(&mut comparison.problems);
        }
        // Files may still have values that were undone for their harm. Setting those again needs
        // the user's consent.
        if let Some(harm) = &comparison.harm
            && update.is_from_files
            && !update.accepts_harm
        {
            return Err(refuse_harm(harm.message.clone()));
        }

        if let Some(approved) = &update.approved_fingerprint {
            compared.ensure_plan_is_current(approved, &comparison)?;
        }

        // An update that makes up for changes that stopped halfway is recorded even if Kong already
        // matches it.
        let completed_changes = self
            .member
            .with_state(|state| update.list_completed_changes(state));
        let has_effect = compared.needs_revision() || !completed_changes.is_empty();
        if update.dry_run || !comparison.problems.is_empty() || !has_effect {
            return Ok(v1::ConfigsAccepted {
                comparison: Some(comparison),
                revision: NO_REVISION,
            });
        }

        self.member.view(|sources| {
            // The request's id must not belong to another request already.
            ensure_no_second_effect(sources, &update.group, &update.key)?;
            if update.needs_rehearsal() && !comparison.changes.is_empty() {
                sources.ensure_group_is_seen(&update.group)?;
            }
            update.ensure_plugins_not_busy(sources, &comparison)
        })?;
        let revision = self
            .commit_revision(update, &compared, completed_changes)
            .await?;
        Ok(v1::ConfigsAccepted {
            comparison: Some(comparison),
            revision,
        })
    }

    /// Stores the new set and commits its revision. Returns the revision's number.
    async fn commit_revision(
        &self,
        update: ConfigUpdate,
        compared: &ComparedRequest,
        completed_changes: BTreeSet<u32>,
    ) -> Result<u32, Fault> {
        // Store the set before proposing the revision, which only refers to it.
        let bytes = compared.answer.set.to_json().map_err(internal_error)?;
        let (sealed_set, edits) = try_join(
            store_set_json(&self.revisions.vault, &update.group, &bytes),
            self.revisions
                .store_edits(&update, compared, completed_changes),
        )
        .await?;
        let group = update.group.clone();
        let revision = update.into_revision(compared, sealed_set, edits, self.member.now());

        let command = Command::SetConfigs {
            group,
            revision: Box::new(revision),
        };
        let events = self.member.propose(command).await?;
        let revision = events.into_iter().find_map(|event| match event {
            Event::ConfigsSet { revision, .. } => Some(revision),
            _ => None,
        });
        Ok(revision.unwrap_or(NO_REVISION))
    }
}
