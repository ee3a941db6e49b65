//! Builds the update of `kctl config undo`, and of the automatic undo.
//!
//! Without a target, it reverts the edits of the newest revision. With one, it requests the whole
//! set of that revision.

use kctl_admission::change::is_harm_seen;
use kctl_admission::max_watch;
use kctl_admission::revision::list_revertible_plugins;
use kctl_kong_config::{exchange, revert};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::Level;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::effects::{self, Part, has_ended_harm};
use kctl_state::state::configs::{ConfigRevision, is_outdated};
use kctl_state::state::model::Group;
use kctl_state::state::operation::{RequestKey, TrafficCheck};
use kctl_views::ViewSources;

use super::{ConfigUpdate, parse_allowed_group};
use crate::api::{Api, request};

/// The value of `UndoConfigsRequest::to` if the user named no revision.
const UNSPECIFIED: u32 = 0;

impl Api {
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
        let configs = self.copy_configs(&group);
        let not_found = || revision_not_found(&group, request.to);
        let newest = configs.newest().ok_or_else(not_found)?;
        if request.overwrite {
            self.levels.require(Level::SEVEN).await?;
        }

        let (target, reverts, restore) = if request.to == UNSPECIFIED {
            // The automatic undo must not wait, even if the revision was an attempt at a cure.
            if newest.undo_due().is_none() {
                self.consensus
                    .with_state(|state| ensure_no_return_to_harm(state, &group, &key))?;
            }
            let plugins = self
                .consensus
                .with_state(|state| list_revertible_plugins(state, &group, newest));
            let revert = self.request_revert(&group, newest.number, &plugins, request.overwrite);
            (newest.number - 1, Some(newest.number), revert.await?)
        } else {
            let target = configs.revision(request.to).ok_or_else(not_found)?;
            let restore = self.request_return(&group, target, newest).await?;
            (target.number, None, restore)
        };

        Ok(ConfigUpdate {
            reason,
            undo_to: Some(target),
            reverts,
            command: Some(SuggestedCommand::new("config undo")),
            dry_run: request.dry_run,
            is_rescue: self
                .publisher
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
    ) -> Result<exchange::Request, Fault> {
        let mut old_set = self.load_config_set(group, Some(target.set)).await?;
        let ids_at_target = old_set.ids();
        // A removal has deleted the configurations of a plugin that was installed anew since.
        self.consensus.with_state(|state| {
            if let Some(record) = state.groups.get(group) {
                old_set.forget(|entry| is_outdated(record, &entry.name, target.at));
            }
        });
        let current_set = self.load_current_set(group, Some(newest)).await?;
        let suspended =
            &self.suspended_plugins(group, &old_set) | &self.suspended_plugins(group, &current_set);
        Ok(revert::return_to(
            old_set,
            &ids_at_target,
            current_set,
            &suspended,
        ))
    }
}

/// Rejects the undo of the newest revision if that has ended harm. A retry finds its own revision
/// there, and passes.
fn ensure_no_return_to_harm(
    state: &ClusterState,
    group: &GroupName,
    key: &RequestKey,
) -> Result<(), Fault> {
    let Some(Group { configs, .. }) = state.groups.get(group) else {
        return Ok(());
    };
    let is_retry = configs
        .revisions
        .iter()
        .any(|revision| revision.request == *key);
    match &configs.revisions[..] {
        [.., harmful, newest] if !is_retry && has_ended_harm(configs, newest) => {
            let number = harmful.number;
            let message = format!(
                "revision {} ended harm to clients, which revision {number} would bring back",
                newest.number
            );
            let hint = format!(
                "to find another change: {}; to return to it anyway: {}",
                SuggestedCommand::new("history").group(group),
                SuggestedCommand::new("config undo")
                    .arg("--to")
                    .arg(number)
                    .group(group)
            );
            Err(Fault::new(Code::UNDO_RETURNS_TO_HARM, message).hint(hint))
        }
        _ => Ok(()),
    }
}

/// Whether a revision after `target` may be harming clients.
fn is_rescue(sources: ViewSources<'_>, name: &GroupName, target: u32) -> bool {
    let Some(group) = sources.state.groups.get(name) else {
        return false;
    };
    effects::list(sources.state, group, &group.changes)
        .into_iter()
        .filter(|effect| effect.undone_by.is_none())
        .filter(|effect| matches!(effect.part, Part::Configs(revision) if revision.number > target))
        .any(|effect| is_harm_seen(sources, name, &effect))
}

fn revision_not_found(group: &GroupName, to: u32) -> Fault {
    let message = match to {
        UNSPECIFIED => format!("group {group} has no earlier revision of its configurations"),
        to => format!(
            "group {group} has no revision {to} of its configurations, or it is no longer kept"
        ),
    };
    Fault::new(Code::REVISION_NOT_FOUND, message).hint("kctl config history")
}
