//! Saves memory by interning. A decoded state or command has its own copy of a name wherever the
//! name occurs. These functions make all occurrences share one allocation.
//!
//! Only the use of memory changes; equal states stay equal.

use std::collections::BTreeMap;

use kctl_protocol::name::NodeId;

use super::lifecycle;
use super::model::{ClusterState, Node};
use super::operation::OperationStep;
use super::target::Target;

/// Makes `steps` share node names with `nodes`, and equal entries with each other.
pub(super) fn intern_steps(nodes: &BTreeMap<NodeId, Node>, steps: &mut [OperationStep]) {
    steps.iter_mut().for_each(|step| step.share(nodes));
}

/// Makes `target` share node names with `nodes`.
pub(super) fn intern_target(nodes: &BTreeMap<NodeId, Node>, target: &mut Target) {
    if let Target::Nodes(target_nodes) = target {
        *target_nodes = std::mem::take(target_nodes)
            .into_iter()
            .map(|node| match nodes.get_key_value(&node) {
                Some((shared_name, _)) => shared_name.clone(),
                None => node,
            })
            .collect();
    }
}

impl ClusterState {
    /// Interns the names in a decoded state. Also drops the details of operations that ended long
    /// ago, in case the member that encoded the state kept more of them.
    pub(super) fn compact(&mut self) {
        let Self {
            nodes,
            groups,
            operations,
            audit,
            ..
        } = self;
        for node in nodes.values_mut() {
            if let Some((group, _)) = groups.get_key_value(&node.group) {
                node.group = group.clone();
            }
        }
        for operation in operations.values_mut() {
            intern_steps(nodes, &mut operation.steps);
            intern_target(nodes, &mut operation.target);
        }
        for group in groups.values_mut() {
            for plugin in group.plugins.values_mut() {
                intern_target(nodes, &mut plugin.target);
            }
            for revision in group.history.values_mut().flatten() {
                intern_target(nodes, &mut revision.target);
            }
        }
        audit.share();
        lifecycle::forget_details(self);
    }
}
