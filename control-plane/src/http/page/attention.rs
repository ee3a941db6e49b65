//! The list of problems that need attention, worst first, each with its fix. It is the page
//! `/problems`, and a part of several others.

use std::collections::BTreeSet;

use alphanumeric_sort::compare_str;
use askama::Template;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{AttentionView, StatusView};
use kctl_shared::suggestion;

use super::advice::{Advice, before_commands};
use super::badge::{StateBadge, Tone};
use super::code::CodeLink;
use super::frame::{Content, clip};
use super::paging::Paging;
use super::request::matches_filter;
use super::{PageRequest, link};

/// Nodes that a problem names.
const MAX_NAMED_NODES: usize = 6;
/// Longest fix in bytes. A command can name thousands of nodes.
const MAX_FIX_BYTES: usize = 400;
const PAGE_SIZE: usize = 50;

#[derive(Debug, Template)]
#[template(path = "attention.html")]
pub(super) struct Attention<'a> {
    rows: Vec<Row<'a>>,
}

#[derive(Debug)]
struct Row<'a> {
    problem: &'a AttentionView,
    badge: StateBadge<'a>,
    nodes: Vec<&'a str>,
    message: Advice,
    fix: Option<Advice>,
    /// The command names only the first nodes.
    is_fix_truncated: bool,
    /// The address of the waiting operation, if that is the problem.
    operation: Option<String>,
}

impl<'a> Attention<'a> {
    pub fn new(problems: impl IntoIterator<Item = &'a AttentionView>) -> Self {
        Self {
            rows: problems.into_iter().map(Row::new).collect(),
        }
    }

    /// Drops the suggested commands from the messages about waiting operations. The overview shows
    /// these commands beside each operation already.
    pub fn without_operation_commands(mut self) -> Self {
        for row in self.rows.iter_mut().filter(|row| row.operation.is_some()) {
            row.message = Advice::new(&clip(before_commands(&row.problem.message)));
        }
        self
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

impl<'a> Row<'a> {
    /// Whether the template links the problem's nodes to their pages.
    ///
    /// A container that did not start never became a node, so it has no page.
    fn has_node_pages(&self) -> bool {
        self.problem.code != Code::START_FAILED
    }

    fn new(problem: &'a AttentionView) -> Self {
        let operation =
            (problem.code == Code::OPERATION_WAITING).then(|| link::operation(&problem.subject));
        let message = Advice::new(&clip(&problem.message));

        // The reason why an operation waits may name its commands itself.
        let is_fix_in_message = operation.is_some() && message.has_commands();
        let short_fix = suggestion::shorten(&problem.fix, MAX_FIX_BYTES);
        let fix = if short_fix.is_empty() || is_fix_in_message {
            None
        } else {
            Some(short_fix)
        };

        Self {
            problem,
            badge: severity_badge(problem),
            nodes: first_nodes(problem),
            message,
            is_fix_truncated: fix.is_some_and(|fix| fix.len() < problem.fix.len()),
            fix: fix.map(Advice::new),
            operation,
        }
    }
}

/// The first few nodes with the problem, in natural order.
pub(super) fn first_nodes(problem: &AttentionView) -> Vec<&str> {
    let mut nodes: Vec<&str> = problem.nodes.iter().map(String::as_str).collect();
    nodes.sort_by(|a, b| compare_str(a, b));
    nodes.truncate(MAX_NAMED_NODES);
    nodes
}

/// A badge with the colour and symbol of the problem's severity.
pub(super) fn problem_badge<'a>(problem: &AttentionView, text: &'a str) -> StateBadge<'a> {
    let (tone, symbol) = if problem.is_error() {
        (Tone::Bad, "✖")
    } else {
        (Tone::Warn, "▲")
    };
    StateBadge { tone, symbol, text }
}

pub(super) fn severity_badge(problem: &AttentionView) -> StateBadge<'_> {
    problem_badge(problem, &problem.severity)
}

/// Selects at most `limit` problems. The first problem of each code comes before any repetition, so
/// that one frequent code does not crowd out the others.
pub(super) fn select_problems(view: &StatusView, limit: usize) -> Vec<&AttentionView> {
    let mut codes = BTreeSet::new();
    let (first, repeated): (Vec<_>, Vec<_>) = view
        .attention
        .iter()
        .partition(|problem| codes.insert(&problem.code));
    first.into_iter().chain(repeated).take(limit).collect()
}

#[derive(Template)]
#[template(path = "problems.html")]
struct ProblemsPage<'a> {
    attention: Attention<'a>,
    paging: Paging,
}

/// `/problems`.
pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let problems = request
        .view
        .attention
        .iter()
        .filter(|problem| matches_filter(&request.query.code, &problem.code));
    let (problems, paging) = Paging::paginate(problems.collect(), PAGE_SIZE, request);
    Ok(Content::new(
        "Problems",
        &ProblemsPage {
            attention: Attention::new(problems),
            paging,
        },
    ))
}
