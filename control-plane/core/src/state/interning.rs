//! Saves memory: a decoded state has a copy of each name at every place, and here equal names become one.
//!
//! Only the use of memory changes; equal states stay equal.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::NodeId;

use super::lifecycle;
use super::model::{ClusterState, Node, Target};
use super::operation::Step;

/// Makes `steps` share node names with `nodes`, and equal entries with each other.
pub(super) fn steps(nodes: &BTreeMap<NodeId, Node>, steps: &mut [Step]) {
    steps.iter_mut().for_each(|step| step.share(nodes));
}

pub(super) fn target(nodes: &BTreeMap<NodeId, Node>, target: &mut Target) {
    if let Target::Nodes(named) = target {
        let known = |node: NodeId| {
            nodes
                .get_key_value(&node)
                .map_or(node, |(known, _)| known.clone())
        };
        *named = std::mem::take(named)
            .into_iter()
            .map(known)
            .collect::<BTreeSet<_>>();
    }
}

impl ClusterState {
    /// Makes a decoded state as small as the one that was encoded. This also holds if the member that encoded it kept
    /// the details of more operations.
    pub(super) fn settle_in(&mut self) {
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
            steps(nodes, &mut operation.steps);
            target(nodes, &mut operation.target);
        }
        for group in groups.values_mut() {
            group
                .plugins
                .values_mut()
                .for_each(|plugin| target(nodes, &mut plugin.target));
            group
                .history
                .values_mut()
                .flatten()
                .for_each(|revision| target(nodes, &mut revision.target));
        }
        audit.share();
        lifecycle::forget_details(self);
    }
}
