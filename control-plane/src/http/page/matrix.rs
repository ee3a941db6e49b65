//! Nodes × plugins: what each node last proved about each plugin.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use kctl_shared::attention::would_restart;
use kctl_shared::plural;
use kctl_shared::proto::v1::{NodePluginView, NodeView, StatusView};
use kctl_shared::reach::{Reach, state_on};
use kctl_shared::spec::KongState;
use kctl_shared::word::mark;

use super::attention::mood;
use super::badge::{self, StateBadge, Tone, urgency};
use super::code::CodeLink;
use super::moment::Moment;
use super::{clip, link};

/// Plugins with a column of their own. One more column counts the others.
const COLUMNS: usize = 6;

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
    /// Set if exactly one group has the plugin.
    reach: Option<Reach<'a>>,
}

#[derive(Debug)]
struct Row<'a> {
    node: &'a NodeView,
    /// The code of its worst problem.
    problem: Option<StateBadge<'a>>,
    kong: StateBadge<'a>,
    /// `None` if the plugin is not on the node.
    cells: Vec<Option<&'a NodePluginView>>,
    others: Vec<(StateBadge<'a>, usize)>,
}

impl<'a> Matrix<'a> {
    /// The plugin `wanted` gets a column in any case.
    pub fn new(view: &'a StatusView, nodes: &[&'a NodeView], wanted: &str) -> Self {
        let groups: BTreeSet<&String> = nodes.iter().map(|node| &node.group).collect();
        let reaches = Reach::all(&view.plugins, &view.nodes);
        let installed = || {
            reaches
                .iter()
                .filter(|reach| groups.contains(&reach.plugin.group))
        };

        // Columns go to the plugins that are not healthy on these nodes.
        let calm = urgency(Tone::Good);
        let mut ranks: BTreeMap<&str, u8> = installed()
            .map(|r| (r.plugin.name.as_str(), calm))
            .collect();
        for plugin in nodes.iter().flat_map(|node| &node.plugins) {
            let rank = ranks.entry(&plugin.name).or_insert(calm);
            *rank = urgency(mark(&plugin.state).0).min(*rank);
        }
        let mut names: Vec<&str> = ranks.keys().copied().collect();
        names.sort_by_key(|name| (*name != wanted, ranks[name]));
        names.truncate(COLUMNS);
        names.sort_unstable();

        let column = |name: &&'a str| {
            let mut found = installed()
                .filter(|reach| reach.plugin.name == *name)
                .copied();
            Column {
                name,
                reach: found.next().filter(|_| found.next().is_none()),
            }
        };
        Self {
            columns: names.iter().map(column).collect(),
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

impl<'a> Row<'a> {
    fn new(view: &'a StatusView, node: &'a NodeView, names: &[&str]) -> Self {
        let worst = view
            .attention
            .iter()
            .find(|item| item.nodes.contains(&node.id));
        let others = node
            .plugins
            .iter()
            .filter(|p| !names.contains(&p.name.as_str()));
        Self {
            node,
            problem: worst.map(|item| StateBadge {
                tone: mood(item).0,
                symbol: mood(item).1,
                text: &item.code,
            }),
            kong: kong_state(node),
            cells: names
                .iter()
                .map(|name| node.plugins.iter().find(|p| p.name == *name))
                .collect(),
            others: badge::count(others.map(|plugin| state_on(node, plugin))),
        }
    }
}

/// The state of a node's Kong. What a silent agent last reported may no longer be true.
pub(super) fn kong_state(node: &NodeView) -> StateBadge<'_> {
    StateBadge::new(match KongState::parse(&node.kong_state) {
        Some(KongState::Running) if !would_restart(node) => "would not restart",
        Some(KongState::Running) if !node.ready => "not ready",
        Some(KongState::Running) if node.last_seen.is_some() => "unknown",
        Some(KongState::Running) => "ready",
        _ if node.kong_state.is_empty() => "unknown",
        _ => &node.kong_state,
    })
}
