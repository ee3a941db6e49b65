//! Joins the nodes of a step with their records and reports.
//!
//! State, step and reports are ordered by node id, so one walk along all three joins them. With thousands of nodes that
//! costs a fraction of a lookup for each.

use std::cmp::Ordering;
use std::collections::btree_map;
use std::iter::Peekable;

use kctl_shared::mutant::Mutant;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::{Grant, PluginStatus};

use super::PlanningRound;
use super::fleet::AgentReport;
use crate::state::model::Node;
use crate::state::operation::NodeStep;

/// If a step has fewer than one node in this many, lookups are cheaper than a walk.
const SPARSE: usize = 16;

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
    /// The node's status of `plugin`, if it answers `grant`.
    pub fn answer(&self, plugin: &PluginName, grant: Grant) -> Option<&'a PluginStatus> {
        present(self.record, self.report)?
            .status
            .plugins
            .get(plugin)
            .filter(|p| p.grant == grant)
    }
}

/// `report`, if it came from the agent start that is currently registered. Earlier ones prove nothing.
pub(crate) fn present<'a>(
    record: Option<&Node>,
    report: Option<&'a AgentReport>,
) -> Option<&'a AgentReport> {
    let boot = record?.boot;
    report.filter(|r| r.boot == boot || Mutant::NoIncarnationCheck.is_planted())
}

/// Joins `entries`, which are in order of node ids, with records and reports. `of`: how many nodes the step has.
pub(crate) fn walk<'a, I: Iterator<Item = (&'a NodeId, &'a NodeStep)>>(
    round: &PlanningRound<'a>,
    of: usize,
    entries: I,
) -> impl Iterator<Item = JoinedNode<'a>> + use<'a, I> {
    let state = round.state;
    let fleet = round.fleet;
    let sparse = of < state.nodes.len().max(fleet.reports.len()) / SPARSE;
    let mut records = state.nodes.iter().peekable();
    let mut reports = fleet.reports.iter().peekable();
    entries.map(move |(node, entry)| {
        let (record, report) = if sparse {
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

/// Finds nodes in one forward pass, so ask for them in order.
fn seek<'a, V>(
    rest: &mut Peekable<btree_map::Iter<'a, NodeId, V>>,
    node: &NodeId,
) -> Option<&'a V> {
    loop {
        let (id, value) = *rest.peek()?;
        match id.cmp(node) {
            Ordering::Less => drop(rest.next()),
            Ordering::Equal => return Some(value),
            Ordering::Greater => return None,
        }
    }
}
