//! The history of plugins in a group: one numbered revision ([`HistoryEntry`]) for each successful
//! operation, so that it can be undone.
//!
//! An undo is an install that the leader builds from a revision. If it undoes a removal, a last
//! step re-creates the plugin configurations (`entities`) that the removal saved and deleted.

use std::collections::BTreeMap;

use kctl_protocol::name::PluginName;

use super::command::LogStamp;
use super::model::Group;
use super::operation::{Operation, OperationKind};
pub use super::stored::history::HistoryEntry;

/// Revisions of one plugin that are kept; the oldest go first.
pub const KEPT_REVISIONS: usize = 20;
/// How many plugins of a group keep a history. Beyond that, the plugin that was removed first is
/// forgotten first.
pub const KEPT_HISTORIES: usize = 500;

/// Adds the revision of an `operation` that has succeeded.
pub(super) fn record(group: &mut Group, at: LogStamp, operation: &Operation) {
    let revisions = group.history.entry(operation.plugin.clone()).or_default();
    let number = revisions.last().map_or(0, |last| last.number) + 1;

    // Only the newest revision keeps deleted entities: their ids (`entities`) and their encrypted
    // copies (`saved`).
    for former in revisions.iter_mut() {
        former.entities.clear();
        former.saved.clear();
    }

    let is_removal = operation.kind == OperationKind::Remove;
    let (entities, saved) = if is_removal {
        (operation.entities.clone(), operation.saved.clone())
    } else {
        (BTreeMap::new(), Vec::new())
    };
    revisions.push(HistoryEntry {
        number,
        kind: operation.kind,
        undo_to: operation.undo_to,
        release: operation.release,
        version: operation.version.clone(),
        method: operation.method.clone(),
        set_nginx: operation.set_nginx,
        target: operation.target.clone(),
        at: at.proposed_at,
        operation: operation.id.clone(),
        reason: operation.reason.clone(),
        entities,
        saved,
    });

    if revisions.len() > KEPT_REVISIONS {
        revisions.remove(0);
    }
    forget_oldest_histories(group);
}

/// Enforces [`KEPT_HISTORIES`]. Only a plugin that the group no longer has can lose its history.
fn forget_oldest_histories(group: &mut Group) {
    while group.history.len() > KEPT_HISTORIES {
        let removed_plugins = group
            .history
            .iter()
            .filter(|(name, _)| !group.plugins.contains_key(*name));
        let oldest =
            removed_plugins.min_by_key(|(_, revisions)| revisions.last().map(|last| last.at));
        let Some(oldest) = oldest.map(|(name, _)| name.clone()) else {
            break;
        };
        group.history.remove(&oldest);
    }
}

/// The newest revision, if it is a removal that deleted entities.
pub fn last_removal_with_entities<'a>(
    group: &'a Group,
    plugin: &PluginName,
) -> Option<&'a HistoryEntry> {
    group
        .history
        .get(plugin)?
        .last()
        .filter(|revision| revision.is_removal() && !revision.entities.is_empty())
}

/// The revision that an undo restores by default: the one before the newest. If the newest is a
/// removal, it is itself the target, because it names the release that was removed.
pub fn find_undo_target(history: &[HistoryEntry]) -> Option<&HistoryEntry> {
    match history {
        [.., newest] if newest.is_removal() => Some(newest),
        [.., former, _] => Some(former),
        _ => None,
    }
}
