//! Enters new operations and revisions of configurations into their group's list of changes.
//!
//! A change is what one command did. Its steps refer to operations and revisions, its parts. A new
//! part joins the step that lists its request id. Without such a step, it becomes a change of its
//! own.

use kctl_protocol::attention::join_names;
use kctl_protocol::change::{ChangeKind, ChangeStepKind};
use kctl_protocol::configs::HealReport;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::Purpose;

use super::effects::ChangePart;
use super::{ChangeRecord, ChangeStep, forget_oldest, next_number};
use crate::state::LogStamp;
use crate::state::command::Event;
use crate::state::configs::{ConfigRevision, Configs};
use crate::state::format_migration::replay;
use crate::state::model::{ClusterState, Group};
use crate::state::operation::{Operation, OperationKind, RequestKey};

/// Records the operations and revisions that a command of `author` has just added.
pub(in crate::state) fn record_parts(state: &mut ClusterState, author: &str, events: &[Event]) {
    if !state.former_format.records_changes() {
        return;
    }
    for event in events {
        if let Some(group) = record_part(state, author, event) {
            forget_oldest(state, &group);
        }
    }
}

/// Returns the group of the part, if the event has added one.
fn record_part(state: &mut ClusterState, author: &str, event: &Event) -> Option<GroupName> {
    match event {
        Event::OperationStarted { operation } => {
            let operation = state.operations.get(operation)?;
            let group = state.groups.get_mut(&operation.group)?;
            add_operation(&mut group.changes, operation, author);
            Some(operation.group.clone())
        }
        Event::ConfigsSet { group, revision } => {
            let Group {
                changes, configs, ..
            } = state.groups.get_mut(group)?;
            let revision = configs.revision(*revision)?;
            if state.former_format.has_ways_back() {
                add_revision(changes, configs, revision, author);
            } else {
                replay::add_revision(changes, configs, revision, author);
            }
            Some(group.clone())
        }
        _ => None,
    }
}

/// Adds a change that says that an agent has restored configurations which others had edited.
pub(in crate::state) fn record_repair(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    node: &NodeId,
    healed: &HealReport,
) {
    let Some(Group { changes, .. }) = state.groups.get_mut(group) else {
        return;
    };
    let step = ChangeStep {
        task: format!("restored: {}", join_names(&healed.what)),
        plugins: healed.plugins.clone(),
        ..ChangeStep::new(ChangeStepKind::Repair)
    };
    // With declarative files, every node reports the same repair. Record only the first report.
    let is_reported_by_other_node = changes
        .last()
        .is_some_and(|last| last.steps == [step.clone()] && last.author != node.as_str());
    // Without `plugins`, the agent wrote for another reason than such an edit.
    if healed.plugins.is_empty() || is_reported_by_other_node {
        return;
    }
    changes.push(ChangeRecord {
        number: next_number(changes),
        author: node.to_string(),
        at: at.proposed_at,
        steps: vec![step],
        started: 1,
        ..ChangeRecord::new(ChangeKind::Repair, RequestKey::default(), String::new())
    });
    forget_oldest(state, group);
}

/// Adds the operation to its step, after creating a change for it if it has no step.
pub(in crate::state) fn add_operation(
    changes: &mut Vec<ChangeRecord>,
    operation: &Operation,
    author: &str,
) {
    // A rehearsal changes nothing.
    if operation.policy.rehearsal_only {
        return;
    }
    if find_step(changes, ChangePart::Release(operation)).is_none() {
        let (kind, step_kind) = match operation.kind {
            OperationKind::Remove => (ChangeKind::Remove, ChangeStepKind::Remove),
            _ if operation.undo_to.is_some() => (ChangeKind::Undo, ChangeStepKind::Return),
            _ => (ChangeKind::Install, ChangeStepKind::Install),
        };
        let request = RequestKey {
            id: operation.command_id().to_owned(),
            body: operation.request_body.clone(),
        };
        let change = ChangeRecord {
            author: author.to_owned(),
            at: operation.created_at,
            is_rescue: operation.policy.purpose == Purpose::Rescue,
            ..ChangeRecord::new(kind, request, operation.reason.clone())
        };
        push_with_one_step(changes, change, step_kind);
    }
    if let Some(step) = find_step(changes, ChangePart::Release(operation)) {
        step.plugins.insert(operation.plugin.to_string());
        step.operations.push(operation.id.clone());
    }
}

/// Like [`add_operation`], for a revision.
pub(in crate::state) fn add_revision(
    changes: &mut Vec<ChangeRecord>,
    configs: &Configs,
    revision: &ConfigRevision,
    author: &str,
) {
    if find_step(changes, ChangePart::Configs(revision)).is_none() {
        let (kind, step_kind) = match revision.intent {
            _ if revision.is_undo() => (ChangeKind::Undo, ChangeStepKind::Revert),
            _ if revision.is_repair() => (ChangeKind::Repair, ChangeStepKind::Configure),
            Some(_) => (ChangeKind::Apply, ChangeStepKind::Configure),
            None => (ChangeKind::Configure, ChangeStepKind::Configure),
        };
        let change = ChangeRecord {
            author: author.to_owned(),
            at: revision.at,
            intent: revision.intent.clone(),
            is_rescue: revision.is_rescue,
            rolls_back: matches!(kind, ChangeKind::Apply | ChangeKind::Configure),
            ..ChangeRecord::new(kind, revision.request.clone(), revision.reason.clone())
        };
        push_with_one_step(changes, change, step_kind);
    }
    if let Some(step) = find_step(changes, ChangePart::Configs(revision)) {
        // A step that reverts a revision keeps its planned plugins. Its edits may name fewer, if
        // Kong never got the values that it takes back.
        if step.reverts.is_none() {
            let plugins = configs.list_edited_plugins(revision);
            step.plugins = plugins.into_iter().map(str::to_owned).collect();
        }
        step.revision = Some(revision.number);
        if let Some(reverted) = step.takes_back.and(step.reverts) {
            mark_rollback(changes, reverted, revision.number);
        }
    }
}

/// Notes that `rollback` has taken revision `reverted` back. Returns whether that has a step.
pub(in crate::state) fn mark_rollback(
    changes: &mut [ChangeRecord],
    reverted: u32,
    rollback: u32,
) -> bool {
    let step = steps_mut(changes).find(|step| step.revision == Some(reverted));
    step.map(|step| step.rollback = Some(rollback)).is_some()
}

fn push_with_one_step(changes: &mut Vec<ChangeRecord>, change: ChangeRecord, kind: ChangeStepKind) {
    let mut step = ChangeStep::new(kind);
    step.request_ids.insert(change.request.id.clone());
    changes.push(ChangeRecord {
        number: next_number(changes),
        steps: vec![step],
        started: 1,
        ..change
    });
}

/// Finds the step that lists the part's request id. A client may give an operation and a revision
/// the same id, so the step must also be of the part's kind.
fn find_step<'a>(
    changes: &'a mut [ChangeRecord],
    part: ChangePart<'_>,
) -> Option<&'a mut ChangeStep> {
    let (request_id, is_revision) = match part {
        ChangePart::Release(operation) => (operation.command_id(), false),
        ChangePart::Configs(revision) => (revision.request.id.as_str(), true),
    };
    steps_mut(changes)
        .find(|step| step.writes_configs() == is_revision && step.request_ids.contains(request_id))
}

/// The steps of all changes, those of the newest first.
fn steps_mut(changes: &mut [ChangeRecord]) -> impl Iterator<Item = &mut ChangeStep> {
    changes
        .iter_mut()
        .rev()
        .flat_map(|change| &mut change.steps)
}
