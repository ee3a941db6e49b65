//! Keeps the per-node entries of steps small: equal entries are shared, and those of old operations are dropped.
//!
//! An operation on all nodes of a large group names them in every step. Most entries are equal, because one log entry
//! dispatches many nodes and one settles them.
//!
//! The newest 20 ended operations keep the entries of every node, older ones only those of failed and excused nodes.
//! `apply` drops the rest, and so does loading a state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_shared::name::NodeId;

use super::{NodeStep, Operation, Step, Verdict};

impl Step {
    /// Changes the entries of `nodes`. Nodes that shared an entry and get the same change share the result. Nodes that
    /// the step does not name are ignored.
    pub fn edit<T: Clone + PartialEq>(
        &mut self,
        nodes: impl IntoIterator<Item = (NodeId, T)>,
        edit: impl Fn(&mut NodeStep, T),
    ) {
        // The former entry, the change, and the new entry.
        let mut last: Option<(Arc<NodeStep>, T, Arc<NodeStep>)> = None;
        for (node, change) in nodes {
            let Some(entry) = self.nodes.get_mut(&node) else {
                continue;
            };
            match &last {
                Some((before, by, after)) if Arc::ptr_eq(before, entry) && *by == change => {
                    *entry = after.clone();
                }
                _ => {
                    let before = entry.clone();
                    edit(Arc::make_mut(entry), change.clone());
                    last = Some((before, change, entry.clone()));
                }
            }
        }
    }

    /// Shares memory: node names with those in `names`, and equal entries of neighbouring nodes with each other.
    pub fn share<V>(&mut self, names: &BTreeMap<NodeId, V>) {
        let mut last: Option<Arc<NodeStep>> = None;
        let shared = std::mem::take(&mut self.nodes)
            .into_iter()
            .map(|(node, entry)| {
                let entry = last.take().filter(|l| *l == entry).unwrap_or(entry);
                last = Some(entry.clone());
                (
                    names
                        .get_key_value(&node)
                        .map_or(node, |(known, _)| known.clone()),
                    entry,
                )
            });
        self.nodes = shared.collect();
    }
}

impl Operation {
    /// Drops the entries of nodes where nothing went wrong, and counts them in each step. The outcome of the operation
    /// ([`Operation::is_partial`], [`Operation::unserved`], its failures) stays the same.
    pub fn forget_details(&mut self) {
        let ill =
            |entry: &NodeStep| matches!(entry.verdict, Some(Verdict::Failed(_) | Verdict::Excused));
        let told = self
            .steps
            .iter()
            .flat_map(Step::entries)
            .filter(|(_, entry)| ill(entry));
        let told: BTreeSet<NodeId> = told.map(|(node, _)| node.clone()).collect();
        let departed = self
            .churn
            .take()
            .map(|churn| churn.departed)
            .unwrap_or_default();
        for step in &mut self.steps {
            step.nodes
                .retain(|node, _| told.contains(node) || !departed.contains(node));
            let before = step.nodes.len();
            step.nodes.retain(|node, _| told.contains(node));
            step.forgotten += before - step.nodes.len();
        }
    }
}
