//! Joins the nodes of a step with their records and reports.
//!
//! State, step and reports are ordered by node id, so one walk along all three joins them. With
//! thousands of nodes that costs a fraction of a lookup for each.

use std::cmp::Ordering;
use std::collections::btree_map;
use std::iter::Peekable;

use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::spec::{Grant, PluginStatus};
use kctl_state::state::model::Node;
use kctl_state::state::operation::NodeStep;

use super::fleet::{AgentReport, current_report};
use super::round::PlanningRound;

/// If a step has fewer than one node in this many, lookups are cheaper than a walk.
const SPARSE_RATIO: usize = 16;

/// A node of a step, with its record and report.
#[derive(Clone, Copy)]
pub(crate) struct JoinedNode<'a> {
    pub node: &'a NodeId,
    pub entry: &'a NodeStep,
    pub record: Option<&'a Node>,
    /// The latest report of its agent.
    pub report: Option<&'a AgentReport>,
}

impl<'a> JoinedNode<'a> {
    pub fn is_ephemeral(&self) -> bool {
        self.record.is_some_and(|record| record.ephemeral.is_some())
    }

    /// The node's status of `plugin`, unless it is out of date. It must come from the agent's
    /// registered start, and be about `grant`, the leader's permission for this change.
    pub fn answer(&self, plugin: &PluginName, grant: Grant) -> Option<&'a PluginStatus> {
        current_report(self.record, self.report)?
            .status
            .plugins
            .get(plugin)
            .filter(|status| status.grant == grant)
    }
}

/// Joins `entries`, which are in order of node ids, with records and reports.
pub(crate) fn join_nodes<'a, I: Iterator<Item = (&'a NodeId, &'a NodeStep)>>(
    round: &PlanningRound<'a>,
    nodes_in_step: usize,
    entries: I,
) -> impl Iterator<Item = JoinedNode<'a>> + use<'a, I> {
    let state = round.state;
    let fleet = round.fleet;
    let is_sparse = nodes_in_step < state.nodes.len().max(fleet.reports.len()) / SPARSE_RATIO;
    let mut records = state.nodes.iter().peekable();
    let mut reports = fleet.reports.iter().peekable();
    entries.map(move |(node, entry)| {
        let (record, report) = if is_sparse {
            (state.nodes.get(node), fleet.reports.get(node))
        } else {
            (seek(&mut records, node), seek(&mut reports, node))
        };
        JoinedNode {
            node,
            entry,
            record,
            report,
        }
    })
}

/// Advances the iterator to `node`, and returns its value. It never goes back, so ask for nodes in
/// order.
fn seek<'a, V>(
    sorted_entries: &mut Peekable<btree_map::Iter<'a, NodeId, V>>,
    node: &NodeId,
) -> Option<&'a V> {
    loop {
        let (id, value) = *sorted_entries.peek()?;
        match id.cmp(node) {
            Ordering::Less => drop(sorted_entries.next()),
            Ordering::Equal => return Some(value),
            Ordering::Greater => return None,
        }
    }
}
