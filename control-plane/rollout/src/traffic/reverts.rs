//! Finds the periods of changes that were later taken back: operations that rolled back, and
//! revisions of configurations that were undone.
//!
//! Callers do not count such a period as a node's normal past. Otherwise the second try of a
//! harmful change would look no worse than the time before it, and pass.

use std::ops::Range;

use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;
use kctl_state::state::configs::Configs;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Operation, OperationKind, Phase, StepKind};

/// Lists when each rolled-back operation of the node's group ran, even if it never reached the
/// node.
pub(super) fn list_rolled_back_runs(
    state: &ClusterState,
    node: &NodeId,
) -> impl Iterator<Item = Range<Timestamp>> {
    list_rolled_back(state, node)
        .filter_map(|operation| Some(operation.created_at..operation.finished_at?))
}

/// Lists when each rolled-back operation could affect the clients of this node.
pub(super) fn list_rolled_back_effects(
    state: &ClusterState,
    node: &NodeId,
) -> impl Iterator<Item = Range<Timestamp>> {
    list_rolled_back(state, node)
        .filter_map(|operation| Some(find_arrival(operation, node)?..operation.finished_at?))
}

/// The operations of the node's group that have ended without success, and so have rolled back.
fn list_rolled_back<'a>(
    state: &'a ClusterState,
    node: &NodeId,
) -> impl Iterator<Item = &'a Operation> {
    let group = state.nodes.get(node).map(|record| &record.group);
    state
        .operations
        .values()
        .filter(move |operation| Some(&operation.group) == group)
        .filter(|operation| operation.finished_at.is_some() && operation.phase != Phase::Succeeded)
        // A mere rehearsal changes no running Kong.
        .filter(|operation| !operation.policy.rehearsal_only)
}

/// Finds when the operation began to affect the node. Returns `None` if it never did.
pub(super) fn find_arrival(operation: &Operation, node: &NodeId) -> Option<Timestamp> {
    // A removal begins by deleting the plugin's configurations, which affects all nodes at once.
    if operation.kind == OperationKind::Remove {
        return Some(operation.created_at);
    }
    // A release arrives when a wave tells the node to load it.
    let mut waves = operation.steps_of(StepKind::Enable);
    waves.find_map(|wave| wave.nodes.get(node)?.dispatched_at)
}

/// Lists the time from each undone revision to its undo, which is a later revision.
pub(super) fn list_undone_periods(configs: &Configs) -> impl Iterator<Item = Range<Timestamp>> {
    let revisions = configs.revisions.iter();
    let undos = revisions.filter(|revision| revision.is_undo());
    undos.filter_map(move |undo| {
        let undone = match undo.reverts {
            // The undo inverts the edits of this one revision.
            Some(number) => configs.revision(number),
            // The undo restores an older revision as a whole, in place of the one that was newest.
            None => configs.revision_before(undo),
        };
        Some(undone?.at..undo.at)
    })
}
