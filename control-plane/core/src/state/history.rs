//! The history of plugins in a group: one revision for each successful operation, so that it can be undone.
//!
//! Undo is an install that the leader expands from a revision, followed by *attach* if the newest removal saved
//! entities. Pins and downgrades are checked when an operation starts, not when it rolls back.

use std::collections::BTreeMap;

use kctl_shared::digest::Digest;
use kctl_shared::method::Method;
use kctl_shared::name::PluginName;
use kctl_shared::operation_id::OperationId;
use kctl_shared::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::command::LogStamp;
use super::model::{Group, Target};
use super::operation::{Operation, OperationKind};

/// Revisions of one plugin that are kept; the oldest go first.
pub const KEPT_REVISIONS: usize = 20;
/// How many plugins of a group keep a history. Beyond that, the plugin that was removed first is forgotten first.
pub const KEPT_HISTORIES: usize = 500;

/// The result of a successful operation on a plugin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// From 1, never used again for the same plugin while any of its history is kept.
    pub number: u32,
    pub kind: OperationKind,
    /// The revision that this one brought back.
    pub undo_to: Option<u32>,
    /// Of a removal: what was removed.
    pub release: Digest,
    pub version: String,
    pub method: Method,
    pub set_nginx: bool,
    pub target: Target,
    pub at: Timestamp,
    pub operation: OperationId,
    pub reason: String,
    /// Entities that the removal deleted (id to "scope target"), and the artifacts that hold them complete. Empty once
    /// a newer revision exists.
    pub entities: BTreeMap<String, String>,
    pub saved: Vec<Digest>,
}

impl Revision {
    pub fn is_removal(&self) -> bool {
        self.kind == OperationKind::Remove
    }
}

/// Adds the revision of an `operation` that has succeeded.
pub(super) fn record(group: &mut Group, at: LogStamp, operation: &Operation) {
    let revisions = group.history.entry(operation.plugin.clone()).or_default();
    let number = revisions.last().map_or(0, |last| last.number) + 1;

    // Only the newest revision keeps saved entities.
    for former in revisions.iter_mut() {
        former.entities.clear();
        former.saved.clear();
    }

    let removes = operation.kind == OperationKind::Remove;
    let (entities, saved) = if removes {
        (operation.entities.clone(), operation.saved.clone())
    } else {
        Default::default()
    };
    revisions.push(Revision {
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

    // Trim the history. Only a plugin that the group no longer has can lose all its revisions.
    if revisions.len() > KEPT_REVISIONS {
        revisions.remove(0);
    }
    while group.history.len() > KEPT_HISTORIES {
        let gone = group
            .history
            .iter()
            .filter(|(name, _)| !group.plugins.contains_key(*name));
        let oldest =
            gone.min_by_key(|(name, revisions)| (revisions.last().map(|r| r.at), (*name).clone()));
        let Some(oldest) = oldest.map(|(name, _)| name.clone()) else {
            break;
        };
        group.history.remove(&oldest);
    }
}

/// The newest revision, if it is a removal that deleted entities.
pub fn taken_away<'a>(group: &'a Group, plugin: &PluginName) -> Option<&'a Revision> {
    group
        .history
        .get(plugin)?
        .last()
        .filter(|r| r.is_removal() && !r.entities.is_empty())
}
