//! Problems that need attention, worst first, each with its fix.

use std::collections::BTreeSet;

use alphanumeric_sort::compare_str;
use askama::Template;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{AttentionView, StatusView};

use super::badge::{StateBadge, Tone};
use super::code::CodeLink;
use super::fix::{Fix, before_commands};
use super::paging::Paging;
use super::visit::fits;
use super::{Content, Visit, clip, link};

/// Nodes that a problem names.
const NAMED: usize = 6;
/// Longest fix in bytes. A command can name thousands of nodes.
const MAX_FIX: usize = 400;
const PAGE: usize = 50;

#[derive(Debug, Template)]
#[template(path = "attention.html")]
pub(super) struct Attention<'a> {
    rows: Vec<Row<'a>>,
}

#[derive(Debug)]
struct Row<'a> {
    item: &'a AttentionView,
    word: StateBadge<'a>,
    nodes: Vec<&'a str>,
    message: Fix,
    fix: Option<Fix>,
    /// The command names only the first nodes.
    is_cut: bool,
    /// Set if an operation has the problem.
    operation: Option<String>,
}

impl<'a> Attention<'a> {
    pub fn new(items: impl IntoIterator<Item = &'a AttentionView>) -> Self {
        Self {
            rows: items.into_iter().map(Row::new).collect(),
        }
    }

    /// For a page whose cards say how to go on with an operation.
    pub fn beside_cards(mut self) -> Self {
        for row in self.rows.iter_mut().filter(|row| row.operation.is_some()) {
            row.message = Fix::new(&clip(before_commands(&row.item.message)));
        }
        self
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

impl<'a> Row<'a> {
    /// A container that did not start is no node.
    fn has_node_pages(&self) -> bool {
        self.item.code != Code::START_FAILED
    }

    fn new(item: &'a AttentionView) -> Self {
        let (tone, symbol) = mood(item);
        let operation =
            (item.code == Code::OPERATION_WAITING).then(|| link::operation(&item.subject));
        let message = Fix::new(&clip(&item.message));
        // The reason why an operation waits may name its commands itself.
        let is_repeated = operation.is_some() && message.has_commands();
        let fix = Some(shortened(&item.fix)).filter(|fix| !fix.is_empty() && !is_repeated);
        Self {
            item,
            word: StateBadge {
                tone,
                symbol,
                text: &item.severity,
            },
            nodes: first_nodes(item),
            message,
            is_cut: fix.is_some_and(|fix| fix.len() < item.fix.len()),
            fix: fix.map(Fix::new),
            operation,
        }
    }
}

/// The nodes that stand for all nodes with the problem.
pub(super) fn first_nodes(item: &AttentionView) -> Vec<&str> {
    let mut nodes: Vec<&str> = item.nodes.iter().map(String::as_str).collect();
    nodes.sort_by(|a, b| compare_str(a, b));
    nodes.truncate(NAMED);
    nodes
}

/// Cuts a long command between two words, so that it still runs.
fn shortened(fix: &str) -> &str {
    let cut = fix
        .match_indices(' ')
        .map(|(at, _)| at)
        .find(|at| *at > MAX_FIX);
    cut.map_or(fix, |at| fix[..at].trim_end_matches(" --node"))
}

pub(super) fn mood(item: &AttentionView) -> (Tone, &'static str) {
    if item.is_grave() {
        (Tone::Bad, "✖")
    } else {
        (Tone::Warn, "▲")
    }
}

/// The problems to show where there is room for `limit`. Every code gets a place before one gets a second.
pub(super) fn most_telling(view: &StatusView, limit: usize) -> Vec<&AttentionView> {
    let mut codes = BTreeSet::new();
    let (first, repeated): (Vec<_>, Vec<_>) = view
        .attention
        .iter()
        .partition(|item| codes.insert(&item.code));
    first.into_iter().chain(repeated).take(limit).collect()
}

#[derive(Template)]
#[template(path = "problems.html")]
struct ProblemsPage<'a> {
    attention: Attention<'a>,
    paging: Paging,
}

/// `/problems`.
pub(super) fn render(visit: &Visit) -> Result<Content, Fault> {
    let items = visit
        .view
        .attention
        .iter()
        .filter(|item| fits(&visit.query.code, &item.code));
    let (items, paging) = Paging::cut(items.collect(), PAGE, visit);
    Ok(Content::new(
        "Problems",
        &ProblemsPage {
            attention: Attention::new(items),
            paging,
        },
    ))
}
