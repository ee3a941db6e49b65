//! Builds the update of `kctl config undo`, and of the automatic undo of a harmful revision.
//!
//! Without a target, it reverts the edits of the newest revision. With one, it returns to all
//! configurations of that revision.

use kctl_admission::configs::undo::{
    UNSPECIFIED, ensure_no_return_to_harm, is_rescue, revision_not_found,
};
use kctl_admission::configs::update::ConfigUpdate;
use kctl_admission::revision::list_revertible_plugins;
use kctl_admission::{max_watch, request};
use kctl_kong_config::{exchange, revert};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::configs::{ConfigRevision, is_outdated};
use kctl_state::state::operation::{RequestKey, TrafficCheck};

use super::{ConfigApi, parse_allowed_group};

impl ConfigApi {
    pub(super) async fn build_undo(
        &self,
        request: &v1::UndoConfigsRequest,
    ) -> Result<ConfigUpdate, Fault> {
        let key = RequestKey {
            id: request::parse_request_id(&request.request_id)?,
            body: request::body_hash(request),
        };
        let group = parse_allowed_group(&request.group)?;
        let reason = request::parse_reason(&request.reason)?;
        let configs = self.revisions.copy_configs(&group);
        let not_found = || revision_not_found(&group, request.to);
        let newest = configs.newest().ok_or_else(not_found)?;

        let reverts_newest = request.to == UNSPECIFIED;
        let (target, restore) = if reverts_newest {
            // Reject the undo of a revision that has cured harm, unless it harms clients itself.
            let is_due_for_automatic_undo = newest.undo_due().is_some();
            if !is_due_for_automatic_undo {
                self.member
                    .with_state(|state| ensure_no_return_to_harm(state, &group, &key))?;
            }
            let plugins = self
                .member
                .with_state(|state| list_revertible_plugins(state, &group, newest));
            let revert = self.request_revert(&group, newest.number, &plugins, request.overwrite);
            (newest.number - 1, revert.await?)
        } else {
            let target = configs.revision(request.to).ok_or_else(not_found)?;
            let restore = self.request_return(&group, target, newest).await?;
            (target.number, restore)
        };

        Ok(ConfigUpdate {
            reason,
            undo_to: Some(target),
            reverts: reverts_newest.then_some(newest.number),
            command: Some(SuggestedCommand::new("config undo")),
            dry_run: request.dry_run,
            // Whether a revision after the target may be harming clients now.
            is_rescue: self
                .member
                .view(|sources| is_rescue(sources, &group, target)),
            // If traffic suffers after an undo, only report that. A rollback would bring back the
            // configurations that the user wants to get rid of.
            check: TrafficCheck::Report,
            max_watch_ms: max_watch::validate(request.max_watch_ms)?,
            ..ConfigUpdate::new(group, restore, key)
        })
    }

    /// Builds the request that turns the current set into that of `target`.
    async fn request_return(
        &self,
        group: &GroupName,
        target: &ConfigRevision,
        newest: &ConfigRevision,
    ) -> Result<exchange::ConfigRequest, Fault> {
        let mut old_set = self.revisions.load_set(group, Some(target.set)).await?;
        // Take the ids before any is dropped: they tell which configurations kctl adopted later.
        let ids_at_target = old_set.ids();
        // Do not restore the configurations of a plugin that was removed and installed anew after
        // the target revision. The removal has deleted them.
        self.member.with_state(|state| {
            if let Some(record) = state.groups.get(group) {
                old_set.forget(|entry| is_outdated(record, &entry.name, target.at));
            }
        });
        let current_set = self.revisions.load_current_set(group, Some(newest)).await?;
        // The plugins whose configurations must be left alone, such as removed ones.
        let suspended = &self.revisions.list_suspended_plugins(group, &old_set)
            | &self.revisions.list_suspended_plugins(group, &current_set);
        Ok(revert::return_to(
            old_set,
            &ids_at_target,
            current_set,
            &suspended,
        ))
    }
}
