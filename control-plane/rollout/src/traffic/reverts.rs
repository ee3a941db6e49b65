//! Lists the changes that were rolled back or undone. What they did to a node's clients is not its
//! normal state, or the second try of a harmful change would pass.

use std::ops::Range;

use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;
use kctl_state::state::configs::Configs;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Operation, OperationKind, Phase, StepKind};

/// Lists the operations of the node's group that have not succeeded.
pub(super) fn list_operations<'a>(
    state: &'a ClusterState,
    node: &NodeId,
) -> impl Iterator<Item = &'a Operation> {
    let group = state.nodes.get(node).map(|record| &record.group);
    state
        .operations
        .values()
        .filter(move |operation| {
            operation.phase != Phase::Succeeded && Some(&operation.group) == group
        })
        .filter(|operation| !operation.policy.rehearsal_only)
}

/// Finds when a finished operation was in effect on the node, if it reached it.
pub(super) fn find_effect_on(operation: &Operation, node: &NodeId) -> Option<Range<Timestamp>> {
    let finished_at = operation.finished_at?;
    if operation.kind == OperationKind::Remove {
        return Some(operation.created_at..finished_at);
    }
    let dispatched_at = operation
        .steps_of(StepKind::Enable)
        .find_map(|wave| wave.nodes.get(node)?.dispatched_at)?;
    Some(dispatched_at..finished_at)
}

/// Lists when undone revisions of configurations were in effect. For a node of a hybrid cluster all
/// groups count, because data planes may be in another group than their configurations.
pub(super) fn list_revisions(
    state: &ClusterState,
    node: &NodeId,
    is_hybrid: bool,
) -> impl Iterator<Item = Range<Timestamp>> {
    let own_group = state.nodes.get(node).map(|record| &record.group);
    state
        .groups
        .iter()
        .filter(move |(name, _)| is_hybrid || Some(*name) == own_group)
        .flat_map(|(_, group)| list_undone_periods(&group.configs))
}

fn list_undone_periods(configs: &Configs) -> impl Iterator<Item = Range<Timestamp>> {
    let undos = configs
        .revisions
        .iter()
        .filter(|revision| revision.is_undo());
    undos.filter_map(move |undo| {
        let undone = match undo.reverts {
            Some(number) => configs.revision(number),
            None => configs.revision_before(undo),
        };
        Some(undone?.at..undo.at)
    })
}
