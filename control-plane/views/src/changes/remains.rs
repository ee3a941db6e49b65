//! Names what a change has left behind, although it was rolled back or took its way back.

use kctl_protocol::attention::join_names;
use kctl_protocol::name::NodeId;
use kctl_protocol::plural;
use kctl_state::state::changes::effects::{ChangePart, PartEffect};
use kctl_state::state::changes::{ChangeRecord, ChangeStep, progress};
use kctl_state::state::model::{ClusterState, Group};
use kctl_state::state::operation::{Operation, Phase};

use super::describe_operation;

/// `effects` are those of the change, which has ended.
pub(super) fn list(
    state: &ClusterState,
    group: &Group,
    change: &ChangeRecord,
    effects: &[&PartEffect<'_>],
) -> Vec<String> {
    let mut remains = Vec::new();
    if change.way_back().is_empty() {
        return remains;
    }
    for effect in effects.iter().filter(|effect| effect.undone_by.is_none()) {
        remains.extend(describe_effect(effect));
    }
    for step in change.own_steps() {
        for operation in progress::operations_of(state, step) {
            remains.extend(list_migrations(group, operation));
            remains.extend(describe_nodes(
                operation,
                operation.unrestored_nodes().iter(),
            ));
        }
    }
    for step in change.way_back() {
        remains.extend(list_kept_configs(group, step));
        for undo in progress::operations_of(state, step).filter(|undo| undo.is_partial()) {
            let mut own =
                progress::operations_of(state, &change.steps[step.takes_back.unwrap_or(0)]);
            let operation = own.find(|own| own.plugin == undo.plugin).unwrap_or(undo);
            remains.extend(describe_nodes(operation, undo.missed_nodes().iter()));
        }
    }
    remains
}

fn describe_effect(effect: &PartEffect<'_>) -> Vec<String> {
    match effect.part {
        _ if effect.only_adopts() => Vec::new(),
        ChangePart::Release(operation) => vec![describe_operation(operation)],
        ChangePart::Configs(_) => effect
            .edits()
            .map_or_default(|edits| edits.describe(effect.plugin)),
    }
}

/// The migrations that came with the operation's release. No undo reverts one.
fn list_migrations<'a>(group: &'a Group, operation: &'a Operation) -> impl Iterator<Item = String> {
    let left = operation.migrations.iter().flat_map(|plan| &plan.left);
    let applied = group
        .migrations
        .get(&operation.plugin)
        .into_iter()
        .flatten();
    let of_release = applied.filter(|applied| {
        operation.phase == Phase::Succeeded && applied.version == operation.version
    });
    left.chain(of_release)
        .map(|applied| format!("migration {} of {}", applied.name(), operation.plugin))
}

fn describe_nodes<'a>(
    operation: &Operation,
    nodes: impl Iterator<Item = &'a NodeId>,
) -> Option<String> {
    let nodes: Vec<_> = nodes.map(NodeId::as_str).collect();
    (!nodes.is_empty()).then(|| {
        format!(
            "{} on {}",
            describe_operation(operation),
            join_names(&nodes)
        )
    })
}

/// The configurations that a step of the way back has not restored.
fn list_kept_configs(group: &Group, step: &ChangeStep) -> Vec<String> {
    let Some(rollback) = progress::revision_of(group, step) else {
        return Vec::new();
    };
    let kept = rollback.edits.iter().flat_map(|edits| &edits.kept);
    let mut lines = Vec::from_iter(kept.map(|kept| format!("{kept}, which was changed since")));
    let written = progress::find_written(&group.configs, rollback.number);
    let refused = written.map_or(0, progress::count_refused);
    if refused > 0 {
        let count = plural::count(refused, "configuration");
        lines.push(format!("{count} whose former values Kong rejected"));
    }
    lines
}
