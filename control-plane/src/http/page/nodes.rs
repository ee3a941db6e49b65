//! `/nodes`: all nodes, those with problems first. The query of the address holds the filters.
//!
//! `view.attention` is the list of the cluster's problems. Each has an error code and names the
//! nodes that it affects. An empty filter matches every node.

use std::collections::{BTreeSet, HashMap, HashSet};

use alphanumeric_sort::compare_str;
use askama::Template;
use kctl_protocol::fault::Fault;
use kctl_protocol::node_state::NodeState;
use kctl_protocol::proto::v1::{NodeView, StatusView};

use super::attention::severity_badge;
use super::badge::{self, StateBadge, Tone, urgency};
use super::frame::Content;
use super::matrix::Matrix;
use super::paging::Paging;
use super::request::{Parameters, matches_filter};
use super::{PageRequest, link};

const PAGE_SIZE: usize = 50;

#[derive(Template)]
#[template(path = "nodes.html")]
struct NodesPage<'a> {
    query: &'a Parameters,
    choices: [SelectFilter<'a>; 4],
    counts: StateCounts<'a>,
    matrix: Matrix<'a>,
    paging: Paging,
}

/// A filter with its possible values.
struct SelectFilter<'a> {
    key: &'static str,
    label: &'static str,
    chosen: &'a str,
    values: BTreeSet<&'a str>,
}

impl<'a> SelectFilter<'a> {
    fn new(
        key: &'static str,
        label: &'static str,
        chosen: &'a str,
        values: impl Iterator<Item = &'a String>,
    ) -> Self {
        // The chosen value stays in the list even if no node has it any more.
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

pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let view = &*request.view;
    let query = &request.query;

    // The counts by state ignore the state filter, so that they can link to the other states.
    let in_any_state = filter_nodes(view, query);
    let matching_nodes = in_any_state
        .iter()
        .copied()
        .filter(|node| matches_filter(&query.state, &node.state));
    let (nodes, paging) =
        Paging::paginate(sort_by_urgency(view, matching_nodes), PAGE_SIZE, request);

    let other_filters = [
        ("name", query.name.as_str()),
        ("group", query.group.as_str()),
        ("plugin", query.plugin.as_str()),
        ("version", query.version.as_str()),
        ("code", query.code.as_str()),
    ];
    let page = NodesPage {
        query,
        choices: select_filters(view, query),
        counts: StateCounts::new(view, in_any_state.iter().copied(), &other_filters),
        matrix: Matrix::new(view, &nodes, &query.plugin),
        paging,
    };
    Ok(Content::new("Nodes", &page))
}

/// The drop-down lists of the search form.
fn select_filters<'a>(view: &'a StatusView, query: &'a Parameters) -> [SelectFilter<'a>; 4] {
    let states = view.nodes.iter().map(|node| &node.state);
    let groups = view.groups.iter().map(|group| &group.name);
    let plugins = view.plugins.iter().map(|plugin| &plugin.name);
    let codes = view
        .attention
        .iter()
        .filter(|problem| !problem.nodes.is_empty())
        .map(|problem| &problem.code);
    [
        SelectFilter::new("state", "State", &query.state, states),
        SelectFilter::new("group", "Group", &query.group, groups),
        SelectFilter::new("plugin", "Plugin", &query.plugin, plugins),
        SelectFilter::new("code", "Problem", &query.code, codes),
    ]
}

/// The nodes that pass all filters but that of the state.
fn filter_nodes<'a>(view: &'a StatusView, query: &Parameters) -> Vec<&'a NodeView> {
    let nodes_with_code: HashSet<&String> = view
        .attention
        .iter()
        .filter(|problem| problem.code == query.code)
        .flat_map(|problem| &problem.nodes)
        .collect();
    view.nodes
        .iter()
        .filter(|node| node.id.contains(query.name.trim()))
        .filter(|node| matches_filter(&query.group, &node.group))
        .filter(|node| query.code.is_empty() || nodes_with_code.contains(&node.id))
        .filter(|node| matches_plugin_filter(node, query))
        .collect()
}

fn matches_plugin_filter(node: &NodeView, query: &Parameters) -> bool {
    if query.plugin.is_empty() && query.version.is_empty() {
        return true;
    }
    node.plugins.iter().any(|plugin| {
        matches_filter(&query.plugin, &plugin.name)
            && matches_filter(&query.version, &plugin.version)
    })
}

/// The sort key of a node; the lowest comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// 0 for a failure, and highest for a healthy state.
    urgency: u8,
    /// How many nodes share the problem. Rare problems come first, so that a thousand lost nodes do
    /// not hide three that fail for another reason.
    affected_nodes: usize,
}

/// Ranks a node by the worst of its own state and those of its plugins.
fn rank_by_state(node: &NodeView) -> Rank {
    let node_urgency = urgency(StateBadge::new(&node.state).tone);
    let plugin_tones = node
        .plugins
        .iter()
        .map(|plugin| StateBadge::new(&plugin.state).tone)
        // A plugin that is absent or pending must not make a healthy node more urgent.
        .filter(|tone| *tone != Tone::Idle);
    Rank {
        urgency: plugin_tones.map(urgency).fold(node_urgency, u8::min),
        // At equal urgency, nodes with an entry in the list of problems come before this one.
        affected_nodes: usize::MAX,
    }
}

/// Maps the id of each node with problems to the rank of its worst one.
fn rank_by_worst_problem(view: &StatusView) -> HashMap<&String, Rank> {
    let mut worst_problems = HashMap::new();
    for problem in &view.attention {
        let rank = Rank {
            urgency: urgency(severity_badge(problem).tone),
            affected_nodes: problem.nodes.len(),
        };
        for node in &problem.nodes {
            worst_problems
                .entry(node)
                .and_modify(|worst| *worst = rank.min(*worst))
                .or_insert(rank);
        }
    }
    worst_problems
}

/// Sorts nodes by their worst problem or state, and then in natural order: kong-2 before kong-10.
pub(super) fn sort_by_urgency<'a>(
    view: &StatusView,
    nodes: impl Iterator<Item = &'a NodeView>,
) -> Vec<&'a NodeView> {
    let worst_problems = rank_by_worst_problem(view);
    let mut ranked = Vec::new();
    for node in nodes {
        let mut rank = rank_by_state(node);
        if let Some(problem_rank) = worst_problems.get(&node.id) {
            rank = rank.min(*problem_rank);
        }
        ranked.push((rank, node));
    }
    ranked.sort_by(|(rank_a, a), (rank_b, b)| {
        rank_a.cmp(rank_b).then_with(|| compare_str(&a.id, &b.id))
    });
    ranked.into_iter().map(|(_, node)| node).collect()
}

/// How many nodes are in each state, as links to their lists.
#[derive(Debug, Template)]
#[template(path = "counts.html")]
pub(super) struct StateCounts<'a> {
    states: Vec<StateCount<'a>>,
    /// Live nodes with a problem.
    live_with_problems: usize,
}

#[derive(Debug)]
struct StateCount<'a> {
    state: StateBadge<'a>,
    count: usize,
    /// Address of the list of these nodes.
    address: String,
}

impl<'a> StateCounts<'a> {
    /// The links keep `filters`.
    pub fn new(
        view: &StatusView,
        nodes: impl Iterator<Item = &'a NodeView> + Clone,
        filters: &[(&str, &str)],
    ) -> Self {
        let counts = badge::count(nodes.clone().map(|node| node.state.as_str()));
        let with_problem: HashSet<&String> = view
            .attention
            .iter()
            .flat_map(|problem| &problem.nodes)
            .collect();
        Self {
            states: counts
                .into_iter()
                .map(|(state, count)| StateCount {
                    state,
                    count,
                    address: link::with_query(
                        "/nodes",
                        &[filters, &[("state", state.text)]].concat(),
                    ),
                })
                .collect(),
            live_with_problems: nodes
                .filter(|node| node.state == NodeState::Live && with_problem.contains(&node.id))
                .count(),
        }
    }
}
