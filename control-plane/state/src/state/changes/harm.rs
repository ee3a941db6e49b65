//! Remembers which releases and revisions were taken back because they harmed clients.

use std::fmt;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Purpose;

use super::effects::{self, ChangePart, history_of};
use super::{ChangeRecord, progress};
use crate::state::model::{ClusterState, Group};
use crate::state::operation::{Operation, OperationKind};

/// How a release or a value was taken back. It displays as the end of a sentence.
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
        .filter_map(|revision| state.operations.get(&revision.operation))
        .rfind(|operation| {
            operation
                .former_release()
                .is_some_and(|former| former.release == release)
        })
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
    let rescue = find_rescue(state, group, plugin, release)
        .map(|operation| group.change_of_operation(&operation.id))
        .filter(|change| change.is_none_or(|change| blames(change, plugin.as_str())));
    if let Some(change) = rescue {
        return Some(TakenBack::Rescue(change.map(|change| change.number)));
    }

    let (change, last_install) = group.changes.iter().rev().find_map(|change| {
        let steps = change.steps.iter();
        let mut operations = steps.flat_map(|step| progress::operations_of(state, step));
        let install = operations.find(|operation| {
            operation.kind != OperationKind::Remove
                && operation.release == release
                && operation.phase.has_ended()
        })?;
        Some((change, install))
    })?;
    let error = last_install.error.as_ref()?;
    // A rescue that finds the install still running aborts it.
    let mut undos = group.changes.iter().filter(|undo| undo.is_rescue);
    match undos.find(|undo| undo.undoes == Some(change.number) && blames(undo, plugin.as_str())) {
        Some(undo) => Some(TakenBack::Rescue(Some(undo.number))),
        None => is_harm(&error.code).then_some(TakenBack::Rollback(change.number)),
    }
}

/// Lists each revision and plugin whose configurations were taken back for harm, newest first.
pub fn list_revisions(state: &ClusterState, group: &Group) -> Vec<(u32, String, TakenBack)> {
    let mut harmful = Vec::new();
    for change in &group.changes {
        for step in change.steps.iter().filter(|step| step.rollback.is_some()) {
            let revision = step.revision.unwrap_or_default();
            let how = TakenBack::Rollback(change.number);
            harmful.extend(
                step.plugins
                    .iter()
                    .map(|plugin| (revision, plugin.clone(), how)),
            );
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

/// A rescue takes a whole change back, with the plugins that did no harm.
fn blames(rescue: &ChangeRecord, plugin: &str) -> bool {
    rescue.suspects.is_empty() || rescue.suspects.contains(plugin)
}

/// Whether clients have felt a failure, unlike that of a preflight or a rehearsal.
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
