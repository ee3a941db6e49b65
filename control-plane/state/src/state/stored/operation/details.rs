//! Keeps the per-node entries of steps small: equal entries are shared, and those of old operations
//! are dropped.
//!
//! An operation on all nodes of a large group names them in every step. Most entries are equal,
//! because one log entry dispatches many nodes and one settles them.
//!
//! The newest 20 ended operations keep the entries of every node, older ones only those of failed
//! and excused nodes. `apply` drops the rest, and so does loading a state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_protocol::name::NodeId;

use super::{NodeStep, NodeVerdict, Operation, OperationStep};

/// The result of the latest edit, which the next node can reuse.
struct CachedEdit<T> {
    before: Arc<NodeStep>,
    change: T,
    after: Arc<NodeStep>,
}

impl OperationStep {
    /// Calls `edit` with each node's entry and its value in `nodes`, such as its verdict. Ignores
    /// unknown nodes. Consecutive nodes with a shared entry and an equal value share the result.
    pub fn edit<T: Clone + PartialEq>(
        &mut self,
        nodes: impl IntoIterator<Item = (NodeId, T)>,
        edit: impl Fn(&mut NodeStep, T),
    ) {
        let mut last_edit: Option<CachedEdit<T>> = None;
        for (node, change) in nodes {
            let Some(entry) = self.nodes.get_mut(&node) else {
                continue;
            };
            match &last_edit {
                Some(cached) if Arc::ptr_eq(&cached.before, entry) && cached.change == change => {
                    *entry = cached.after.clone();
                }
                _ => {
                    // This clone makes `make_mut` copy the entry, so `before` stays unchanged.
                    let before = entry.clone();
                    edit(Arc::make_mut(entry), change.clone());
                    last_edit = Some(CachedEdit {
                        before,
                        change,
                        after: entry.clone(),
                    });
                }
            }
        }
    }

    /// Shares memory: node names with those in `names`, and equal entries of neighbouring nodes
    /// with each other.
    pub fn share<V>(&mut self, names: &BTreeMap<NodeId, V>) {
        let mut shared_entries = Vec::with_capacity(self.nodes.len());
        let mut previous_entry: Option<Arc<NodeStep>> = None;
        for (mut node, mut entry) in std::mem::take(&mut self.nodes) {
            if let Some((shared_name, _)) = names.get_key_value(&node) {
                node = shared_name.clone();
            }
            if let Some(previous) = previous_entry.take()
                && previous == entry
            {
                entry = previous;
            }
            previous_entry = Some(entry.clone());
            shared_entries.push((node, entry));
        }
        self.nodes = shared_entries.into_iter().collect();
    }
}

impl Operation {
    /// Drops the entries of nodes where nothing went wrong, and counts them in each step. The
    /// outcome of the operation ([`Operation::is_partial`], [`Operation::missed_nodes`], its
    /// failures) stays the same.
    pub fn forget_details(&mut self) {
        let nodes_to_keep: BTreeSet<NodeId> = self
            .steps
            .iter()
            .flat_map(OperationStep::entries)
            .filter(|(_, entry)| {
                matches!(
                    entry.verdict,
                    Some(NodeVerdict::Failed(_) | NodeVerdict::Excused)
                )
            })
            .map(|(node, _)| node.clone())
            .collect();
        // `churn` records the ephemeral nodes, such as pods, that left during the operation.
        let departed = self.churn.take().unwrap_or_default().departed;

        for step in &mut self.steps {
            // Ephemeral nodes that have gone are dropped first, so that they are not counted.
            for node in departed.difference(&nodes_to_keep) {
                step.nodes.remove(node);
            }
            let before = step.nodes.len();
            step.nodes.retain(|node, _| nodes_to_keep.contains(node));
            step.forgotten += before - step.nodes.len();
        }
    }
}
