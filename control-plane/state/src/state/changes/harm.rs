//! Searches a group's history for releases and revisions of configurations that were taken back
//! because they harmed clients.
//!
//! That happens in two ways: kctl rolls a change back by itself, or a person undoes it while
//! clients are harmed, which is called a rescue.

use std::fmt;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Purpose;

use super::effects::{self, ChangePart, history_of};
use super::{ChangeRecord, progress};
use crate::state::model::{ClusterState, Group};
use crate::state::operation::{Operation, OperationKind};

/// How a release or a revision was taken back. It displays as the end of a sentence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakenBack {
    /// A person ended harm with this change. `None` if the history no longer has it.
    Rescue(Option<u32>),
    /// kctl rolled this change back by itself.
    Rollback(u32),
}

impl TakenBack {
    pub fn is_rescue(self) -> bool {
        matches!(self, Self::Rescue(_))
    }
}

impl fmt::Display for TakenBack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rescue(Some(change)) => write!(f, "was undone for harm in change {change}"),
            Self::Rescue(None) => f.write_str("was undone for harm"),
            Self::Rollback(change) => write!(f, "was rolled back for harm in change {change}"),
        }
    }
}

/// The last operation that replaced or removed `release`, if that was a rescue.
pub fn find_rescue<'a>(
    state: &'a ClusterState,
    group: &Group,
    plugin: &PluginName,
    release: Digest,
) -> Option<&'a Operation> {
    history_of(group, plugin)
        .iter()
        .filter_map(|entry| state.operations.get(&entry.operation))
        .rfind(|operation| {
            operation
                .former_release()
                .is_some_and(|former| former.release == release)
        })
        .filter(|operation| !operation.policy.is_way_back)
        .filter(|operation| {
            let change = group.change_of_operation(&operation.id);
            operation.policy.purpose == Purpose::Rescue
                || change.is_some_and(|change| change.is_rescue)
        })
}

/// Says whether the group's last use of `release` ended because of harm.
pub fn find_for_release(
    state: &ClusterState,
    group: &Group,
    plugin: &PluginName,
    release: Digest,
) -> Option<TakenBack> {
    // The release was installed completely, and a rescue replaced it later.
    if let Some(operation) = find_rescue(state, group, plugin, release) {
        let Some(rescue) = group.change_of_operation(&operation.id) else {
            return Some(TakenBack::Rescue(None));
        };
        if blames(rescue, plugin.as_str()) {
            return Some(TakenBack::Rescue(Some(rescue.number)));
        }
    }

    // Otherwise its last install must have ended with an error: a rescue aborted it while it ran,
    // or kctl rolled it back.
    let (change, install) = find_last_ended_install(state, group, release)?;
    let error = install.error.as_ref()?;
    let rescue = group.changes.iter().find(|undo| {
        undo.is_rescue && undo.undoes == Some(change.number) && blames(undo, plugin.as_str())
    });
    match rescue {
        Some(rescue) => Some(TakenBack::Rescue(Some(rescue.number))),
        None => is_harm(&error.code).then_some(TakenBack::Rollback(change.number)),
    }
}

/// The newest ended install or upgrade of `release`, and the change that it belongs to.
fn find_last_ended_install<'a>(
    state: &'a ClusterState,
    group: &'a Group,
    release: Digest,
) -> Option<(&'a ChangeRecord, &'a Operation)> {
    group.changes.iter().rev().find_map(|change| {
        let mut operations = change
            .operations()
            .filter_map(|id| state.operations.get(id));
        let install = operations.find(|operation| {
            operation.kind != OperationKind::Remove
                && operation.release == release
                && operation.phase.has_ended()
        })?;
        Some((change, install))
    })
}

/// Lists the configurations that were taken back for harm, newest first: the number of their
/// revision, their plugin, and how they were taken back.
pub fn list_revisions(state: &ClusterState, group: &Group) -> Vec<(u32, String, TakenBack)> {
    let mut harmful = Vec::new();
    for change in &group.changes {
        for step in change.steps.iter().filter(|step| step.rollback.is_some()) {
            let revision = progress::revision_of(group, step);
            if let Some(revision) = revision.filter(|revision| revision.harm().is_some()) {
                let how = TakenBack::Rollback(change.number);
                for plugin in &step.plugins {
                    harmful.push((revision.number, plugin.clone(), how));
                }
            }
        }
    }
    for effect in effects::list(state, group, &group.changes) {
        if let ChangePart::Configs(revision) = effect.part
            && let Some(undo) = effect.undone_by.and_then(|undo| group.change(undo))
            && undo.is_rescue
            && blames(undo, effect.plugin)
        {
            let how = TakenBack::Rescue(Some(undo.number));
            harmful.push((revision.number, effect.plugin.to_owned(), how));
        }
    }
    harmful.sort_by_key(|(revision, ..)| std::cmp::Reverse(*revision));
    harmful
}

/// Whether the rescue suspects `plugin` of the harm. It takes a whole change back, including
/// harmless plugins. A rescue that names no suspects blames all.
fn blames(rescue: &ChangeRecord, plugin: &str) -> bool {
    rescue.suspects.is_empty() || rescue.suspects.contains(plugin)
}

/// Whether a failure with this code has affected clients. A failed preflight or rehearsal has not.
fn is_harm(code: &Code) -> bool {
    matches!(
        *code,
        Code::PLUGIN_THROWS
            | Code::PLUGIN_SERVER_DOWN
            | Code::WORKERS_CRASH
            | Code::ERRORS_ROSE
            | Code::REJECTIONS_ROSE
            | Code::DENIALS_VANISHED
            | Code::REQUESTS_SLOW
            | Code::PROBE_FAILED
    )
}
