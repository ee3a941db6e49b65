//! The table with one row for each node and one column for each plugin. A cell shows the plugin's
//! state as the node last reported it. A [`NodeReach`] is a plugin in one group, with the number of
//! nodes that run it.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use kctl_protocol::attention::would_restart;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{NodePluginView, NodeView, StatusView};
use kctl_protocol::reach::{NodeReach, state_on};
use kctl_protocol::spec::KongState;

use super::attention::problem_badge;
use super::badge::{self, StateBadge, Tone, urgency};
use super::code::CodeLink;
use super::frame::clip;
use super::link;
use super::moment::Moment;

/// Plugins with a column of their own. One more column counts the others.
const MAX_COLUMNS: usize = 6;

#[derive(Debug, Template)]
#[template(path = "matrix.html")]
pub(super) struct Matrix<'a> {
    columns: Vec<Column<'a>>,
    /// Number of plugins without a column.
    others: usize,
    rows: Vec<Row<'a>>,
    has_groups: bool,
    has_nodes: bool,
}

#[derive(Debug)]
struct Column<'a> {
    name: &'a str,
    /// How many nodes run the plugin. Set if exactly one group has the plugin.
    reach: Option<NodeReach<'a>>,
}

#[derive(Debug)]
struct Row<'a> {
    node: &'a NodeView,
    /// The code of its worst problem.
    problem: Option<StateBadge<'a>>,
    kong: StateBadge<'a>,
    /// Each column's name, and its plugin if that is on the node.
    cells: Vec<(&'a str, Option<&'a NodePluginView>)>,
    /// How many of the plugins without a column are in each state.
    others: Vec<(StateBadge<'a>, usize)>,
}

impl<'a> Matrix<'a> {
    /// The plugin `selected_plugin` always gets a column.
    pub fn new(view: &'a StatusView, nodes: &[&'a NodeView], selected_plugin: &str) -> Self {
        let groups: BTreeSet<&String> = nodes.iter().map(|node| &node.group).collect();
        let mut installed = NodeReach::all(&view.plugins, &view.nodes);
        installed.retain(|reach| groups.contains(&reach.plugin.group));

        let ranks = rank_by_worst_state(&installed, nodes);
        let names = choose_columns(&ranks, selected_plugin);

        Self {
            columns: names
                .iter()
                .map(|name| Column::new(name, &installed))
                .collect(),
            others: ranks.len() - names.len(),
            rows: nodes
                .iter()
                .map(|node| Row::new(view, node, &names))
                .collect(),
            has_groups: view.groups.len() > 1,
            has_nodes: !view.nodes.is_empty(),
        }
    }
}

/// Chooses the selected plugin and the least healthy ones. Returns them in alphabetical order.
fn choose_columns<'a>(ranks: &BTreeMap<&'a str, u8>, selected_plugin: &str) -> Vec<&'a str> {
    let mut names: Vec<&'a str> = ranks.keys().copied().collect();
    // `false` sorts first.
    names.sort_by_key(|name| (*name != selected_plugin, ranks[name]));
    names.truncate(MAX_COLUMNS);
    names.sort_unstable();
    names
}

/// Maps each plugin's name to the [`urgency`] of its worst state on `nodes`. Lower is worse.
fn rank_by_worst_state<'a>(
    installed: &[NodeReach<'a>],
    nodes: &[&'a NodeView],
) -> BTreeMap<&'a str, u8> {
    let healthy = urgency(Tone::Good);
    let mut ranks: BTreeMap<&str, u8> = installed
        .iter()
        .map(|reach| (reach.plugin.name.as_str(), healthy))
        .collect();
    for plugin in nodes.iter().flat_map(|node| &node.plugins) {
        let rank = ranks.entry(&plugin.name).or_insert(healthy);
        *rank = urgency(StateBadge::new(&plugin.state).tone).min(*rank);
    }
    ranks
}

impl<'a> Column<'a> {
    fn new(name: &'a str, installed: &[NodeReach<'a>]) -> Self {
        let mut in_groups = installed.iter().filter(|reach| reach.plugin.name == name);
        let reach = match (in_groups.next(), in_groups.next()) {
            (Some(only), None) => Some(*only),
            _ => None,
        };
        Self { name, reach }
    }
}

impl<'a> Row<'a> {
    fn new(view: &'a StatusView, node: &'a NodeView, column_names: &[&'a str]) -> Self {
        // The view lists the worst problems first.
        let worst = view
            .attention
            .iter()
            .find(|problem| problem.nodes.contains(&node.id));
        let others = node
            .plugins
            .iter()
            .filter(|p| !column_names.contains(&p.name.as_str()));
        Self {
            node,
            problem: worst.map(|problem| problem_badge(problem, &problem.code)),
            kong: kong_state(node),
            cells: column_names
                .iter()
                .map(|name| (*name, node.plugins.iter().find(|p| p.name == *name)))
                .collect(),
            others: badge::count(others.map(|plugin| state_on(node, plugin))),
        }
    }
}

/// The state of a node's Kong. If its agent is silent, the last reported problem is still shown,
/// but "ready" becomes "unknown".
pub(super) fn kong_state(node: &NodeView) -> StateBadge<'_> {
    // The view has `last_seen` only for a silent agent.
    let is_silent = node.last_seen.is_some();
    StateBadge::new(match KongState::parse(&node.kong_state) {
        Some(KongState::Running) if !would_restart(node) => "would not restart",
        Some(KongState::Running) if !node.ready => "not ready",
        Some(KongState::Running) if is_silent => "unknown",
        Some(KongState::Running) => "ready",
        _ if node.kong_state.is_empty() => "unknown",
        _ => &node.kong_state,
    })
}
