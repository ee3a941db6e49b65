//! `/nodes`: all nodes, exceptions first, with filters in the address.

use std::collections::{BTreeSet, HashMap, HashSet};

use alphanumeric_sort::compare_str;
use askama::Template;
use kctl_shared::fault::Fault;
use kctl_shared::node_state::NodeState;
use kctl_shared::proto::v1::{NodePluginView, NodeView, StatusView};
use kctl_shared::word::mark;

use super::attention::mood;
use super::badge::{self, StateBadge, Tone, urgency};
use super::matrix::Matrix;
use super::paging::Paging;
use super::visit::{Parameters, fits};
use super::{Content, Visit, link};

const PAGE: usize = 50;

#[derive(Template)]
#[template(path = "nodes.html")]
struct NodesPage<'a> {
    query: &'a Parameters,
    choices: [Choice<'a>; 4],
    counts: StateCounts<'a>,
    matrix: Matrix<'a>,
    paging: Paging,
}

/// A filter with its possible values.
struct Choice<'a> {
    key: &'static str,
    label: &'static str,
    chosen: &'a str,
    values: BTreeSet<&'a str>,
}

impl<'a> Choice<'a> {
    fn new(
        key: &'static str,
        label: &'static str,
        chosen: &'a str,
        values: impl Iterator<Item = &'a String>,
    ) -> Self {
        let values = values
            .map(String::as_str)
            .chain([chosen])
            .filter(|value| !value.is_empty())
            .collect();
        Self {
            key,
            label,
            chosen,
            values,
        }
    }
}

pub(super) fn render(visit: &Visit) -> Result<Content, Fault> {
    let view = &*visit.view;
    let query = &visit.query;
    let in_any_state = filtered(view, query);
    let found = in_any_state
        .iter()
        .copied()
        .filter(|node| fits(&query.state, &node.state));
    let (nodes, paging) = Paging::cut(exceptions_first(view, found), PAGE, visit);

    let Parameters {
        name,
        group,
        plugin,
        version,
        code,
        ..
    } = query;
    let filters = [
        ("name", name),
        ("group", group),
        ("plugin", plugin),
        ("version", version),
        ("code", code),
    ];
    let page = NodesPage {
        query,
        choices: [
            Choice::new(
                "state",
                "State",
                &query.state,
                view.nodes.iter().map(|n| &n.state),
            ),
            Choice::new("group", "Group", group, view.groups.iter().map(|g| &g.name)),
            Choice::new(
                "plugin",
                "Plugin",
                plugin,
                view.plugins.iter().map(|p| &p.name),
            ),
            Choice::new(
                "code",
                "Problem",
                code,
                view.attention
                    .iter()
                    .filter(|a| !a.nodes.is_empty())
                    .map(|a| &a.code),
            ),
        ],
        counts: StateCounts::new(
            view,
            in_any_state.iter().copied(),
            &filters.map(|(key, value)| (key, value.as_str())),
        ),
        matrix: Matrix::new(view, &nodes, plugin),
        paging,
    };
    Ok(Content::new("Nodes", &page))
}

/// The nodes that pass all filters but that of the state.
fn filtered<'a>(view: &'a StatusView, query: &Parameters) -> Vec<&'a NodeView> {
    let with_code = view.attention.iter().filter(|item| item.code == query.code);
    let with_code: HashSet<&String> = with_code.flat_map(|item| &item.nodes).collect();
    let is_wanted =
        |p: &NodePluginView| fits(&query.plugin, &p.name) && fits(&query.version, &p.version);
    let has_plugin = |node: &NodeView| {
        (query.plugin.is_empty() && query.version.is_empty()) || node.plugins.iter().any(is_wanted)
    };

    let nodes = view
        .nodes
        .iter()
        .filter(|node| node.id.contains(query.name.trim()) && fits(&query.group, &node.group));
    nodes
        .filter(|node| (query.code.is_empty() || with_code.contains(&node.id)) && has_plugin(node))
        .collect()
}

/// Sorts nodes by how urgently they need a look, and then in natural order: kong-2 before kong-10.
pub(super) fn exceptions_first<'a>(
    view: &StatusView,
    nodes: impl Iterator<Item = &'a NodeView>,
) -> Vec<&'a NodeView> {
    // By the worst problem of a node, and then by how many nodes share it: three that fail come before a thousand that are lost.
    let mut problems = HashMap::new();
    for item in &view.attention {
        let rank = (urgency(mood(item).0), item.nodes.len());
        for node in &item.nodes {
            problems
                .entry(node)
                .and_modify(|worst| *worst = rank.min(*worst))
                .or_insert(rank);
        }
    }

    let rank = |node: &NodeView| {
        let plugins = node
            .plugins
            .iter()
            .map(|p| mark(&p.state).0)
            .filter(|tone| *tone != Tone::Idle);
        let own = (
            plugins
                .map(urgency)
                .fold(urgency(mark(&node.state).0), u8::min),
            usize::MAX,
        );
        problems
            .get(&node.id)
            .map_or(own, |problem| own.min(*problem))
    };
    let mut ranked: Vec<_> = nodes.map(|node| (rank(node), node)).collect();
    ranked.sort_by(|(a, one), (b, other)| a.cmp(b).then_with(|| compare_str(&one.id, &other.id)));
    ranked.into_iter().map(|(_, node)| node).collect()
}

/// How many nodes are in each state, as links to their lists.
#[derive(Debug, Template)]
#[template(path = "counts.html")]
pub(super) struct StateCounts<'a> {
    states: Vec<(StateBadge<'a>, usize, String)>,
    /// Live nodes with a problem.
    troubled: usize,
}

impl<'a> StateCounts<'a> {
    /// The links keep `filters`.
    pub fn new(
        view: &StatusView,
        nodes: impl Iterator<Item = &'a NodeView> + Clone,
        filters: &[(&str, &str)],
    ) -> Self {
        let counts = badge::count(nodes.clone().map(|node| node.state.as_str()));
        let list = |state: &str| link::with("/nodes", &[filters, &[("state", state)]].concat());
        let with_problem: HashSet<&String> =
            view.attention.iter().flat_map(|item| &item.nodes).collect();
        Self {
            states: counts
                .into_iter()
                .map(|(state, count)| (state, count, list(state.text)))
                .collect(),
            troubled: nodes
                .filter(|node| node.state == NodeState::Live && with_problem.contains(&node.id))
                .count(),
        }
    }
}
