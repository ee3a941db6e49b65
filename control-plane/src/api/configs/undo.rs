//! Builds the update that restores an earlier revision of a group's plugin configurations.
//!
//! Each revision stores a *set*: all configurations that kctl managed at the time. An undo is an
//! ordinary update: it requests the entries of the earlier set, and prunes the others.

use std::collections::BTreeSet;

use kctl_admission::change::is_harm_seen;
use kctl_admission::max_watch;
use kctl_core::state::ClusterState;
use kctl_core::state::changes::effects::{self, Part, has_ended_harm};
use kctl_core::state::configs::is_outdated;
use kctl_core::state::model::Group;
use kctl_core::state::operation::{RequestKey, TrafficCheck};
use kctl_kong_config::exchange;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::name::GroupName;
use kctl_shared::proto::v1;
use kctl_shared::suggestion::SuggestedCommand;
use kctl_shared::time::Timestamp;
use kctl_views::ViewSources;

use super::{ConfigUpdate, parse_allowed_group};
use crate::api::{Api, request};

/// The value of `UndoConfigsRequest::to` if the user named no revision.
const UNSPECIFIED: u32 = 0;

/// The revision that an undo restores.
struct UndoTarget {
    /// 0 is the time before the first revision, which has no set.
    number: u32,
    set: Option<Digest>,
    stored_at: Timestamp,
    /// The set that the undo replaces.
    newest_set: Digest,
}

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
        let target = self
            .consensus
            .with_state(|state| find_target(state, &group, request.to))
            .ok_or_else(|| revision_not_found(&group, request.to))?;

        if request.to == UNSPECIFIED {
            self.consensus
                .with_state(|state| ensure_no_return_to_harm(state, &group, &key))?;
        }
        let restore = self.build_restore_request(&group, &target).await?;

        Ok(ConfigUpdate {
            reason,
            undo_to: Some(target.number),
            dry_run: request.dry_run,
            is_rescue: self
                .publisher
                .view(|sources| is_rescue(sources, &group, target.number)),
            // If traffic suffers after an undo, only report that. A rollback would bring back the
            // configurations that the user wants to get rid of.
            check: TrafficCheck::Report,
            max_watch_ms: max_watch::validate(request.max_watch_ms)?,
            ..ConfigUpdate::new(group, restore, key)
        })
    }

    /// Builds the request that turns the current set into that of `target`.
    async fn build_restore_request(
        &self,
        group: &GroupName,
        target: &UndoTarget,
    ) -> Result<exchange::Request, Fault> {
        let mut old_set = self.load_config_set(group, target.set).await?;
        let mut current_set = self.load_config_set(group, Some(target.newest_set)).await?;
        // All configurations that kctl managed at the target, including those dropped below.
        let ids_at_target: BTreeSet<_> = old_set
            .entries
            .iter()
            .filter_map(|entry| entry.id.clone())
            .collect();

        self.drop_outdated_entries(group, target, &mut old_set, &mut current_set);

        // An adopted configuration existed in Kong before kctl took it over. If that happened after
        // the target revision, the undo restores its original values instead of deleting it.
        for (id, before_adoption) in current_set.adopted {
            let is_still_managed = current_set
                .entries
                .iter()
                .any(|entry| entry.id.as_ref() == Some(&id));
            let was_adopted_after_target = !ids_at_target.contains(&id);
            if is_still_managed && was_adopted_after_target {
                old_set.entries.push(before_adoption);
            }
        }

        // Leave out plugins that were removed, or whose removal or first install is under way.
        let suspended_plugins = self.suspended_plugins(group, &old_set);
        old_set
            .entries
            .retain(|entry| !suspended_plugins.contains(&entry.name));

        // An entry's *parents* are its service, route and consumer. They may have been renamed
        // since, so send their ids too. For an entry in both sets, those of `old_set` win.
        let parents = current_set.parents.into_iter().chain(old_set.parents);
        Ok(exchange::Request {
            entries: old_set.entries,
            // Delete all other managed configurations. The empty set means: whatever their tags.
            prune: Some(BTreeSet::new()),
            parents: Some(parents.collect()),
            ..exchange::Request::default()
        })
    }

    /// Drops an entry if its plugin was removed and installed anew after its set was stored. The
    /// removal has deleted that configuration, and an undo does not bring it back.
    fn drop_outdated_entries(
        &self,
        group: &GroupName,
        target: &UndoTarget,
        old_set: &mut exchange::ConfigSet,
        current_set: &mut exchange::ConfigSet,
    ) {
        self.consensus.with_state(|state| {
            let Some(record) = state.groups.get(group) else {
                return;
            };
            old_set.forget(|entry| is_outdated(record, &entry.name, target.stored_at));
            let newest_at = record
                .configs
                .newest()
                .map(|revision| revision.at)
                .unwrap_or_default();
            current_set.forget(|entry| is_outdated(record, &entry.name, newest_at));
        });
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

/// Finds revision `to`, or by default the one before the newest.
fn find_target(state: &ClusterState, group: &GroupName, to: u32) -> Option<UndoTarget> {
    let revisions = &state.groups.get(group)?.configs.revisions;
    let newest = revisions.last()?;
    // The first revision has no predecessor. Its undo returns to no managed configurations.
    if to == UNSPECIFIED && newest.number == 1 {
        return Some(UndoTarget {
            number: 0,
            set: None,
            stored_at: newest.at,
            newest_set: newest.set,
        });
    }

    let revision = match to {
        UNSPECIFIED => revisions.iter().rev().nth(1)?,
        to => revisions.iter().find(|revision| revision.number == to)?,
    };
    Some(UndoTarget {
        number: revision.number,
        set: Some(revision.set),
        stored_at: revision.at,
        newest_set: newest.set,
    })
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
