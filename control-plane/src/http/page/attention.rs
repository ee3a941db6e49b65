//! The list of problems that need attention, worst first, each with its fix. It is the page
//! `/problems`, and a part of several others.
//!
//! Problems with the same cause share one row, that of their [`RootProblem`].

use std::collections::BTreeSet;

use alphanumeric_sort::compare_str;
use askama::Template;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{AttentionView, StatusView};
use kctl_protocol::report::ReportLine;
use kctl_protocol::report::status::{RootProblem, list_causes};
use kctl_protocol::suggestion;

use super::advice::Advice;
use super::badge::StateBadge;
use super::code::CodeLink;
use super::frame::{Content, clip};
use super::link::Buttons;
use super::paging::Paging;
use super::request::matches_filter;
use super::{PageRequest, link};
use crate::http::state::ConfiguredPlugin;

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
    /// The other problems with the same cause.
    symptoms: Vec<ReportLine>,
    fix: Option<Advice>,
    /// The command names only the first nodes.
    is_fix_truncated: bool,
    /// The address of the waiting operation, if that is the problem.
    operation: Option<String>,
    /// Name and address of the plugins and of the change that it is about.
    subjects: Vec<(String, String)>,
    buttons: Buttons,
}

impl<'a> Attention<'a> {
    pub fn new(
        problems: impl IntoIterator<Item = &'a AttentionView>,
        request: &'a PageRequest,
    ) -> Self {
        Self::of_causes(&list_causes(problems, &request.view.operations), request)
    }

    pub fn of_causes(causes: &[RootProblem<'a>], request: &PageRequest) -> Self {
        let configured = request.configured_plugins();
        Self {
            rows: causes
                .iter()
                .map(|cause| Row::new(cause, &configured, request))
                .collect(),
        }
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

    fn new(
        cause: &RootProblem<'a>,
        configured: &[ConfiguredPlugin],
        request: &PageRequest,
    ) -> Self {
        let problem = cause.problem;
        let fix = cause
            .fix()
            .map(|fix| suggestion::shorten(fix, MAX_FIX_BYTES));
        Self {
            problem,
            badge: severity_badge(problem),
            nodes: first_nodes(problem),
            message: Advice::new(&clip(&problem.message)),
            symptoms: cause.describe_symptoms(),
            is_fix_truncated: fix.is_some_and(|fix| fix.len() < problem.fix.len()),
            fix: fix.map(Advice::new),
            operation: request
                .running_operations()
                .find(|operation| operation.id == problem.subject)
                .map(link::operation),
            subjects: link_subjects(problem, configured, request),
            buttons: choose_buttons(problem, request),
        }
    }
}

/// The group of the problem's undo, or else of its first node.
pub(super) fn find_group<'a>(problem: &'a AttentionView, view: &'a StatusView) -> Option<&'a str> {
    if let Some(undo) = &problem.undo {
        return Some(&undo.group);
    }
    let first_node = problem.nodes.first()?;
    let node = view.nodes.iter().find(|node| node.id == *first_node)?;
    Some(&node.group)
}

/// Names and addresses of the problem's plugins that have a page, and of the change to undo.
fn link_subjects(
    problem: &AttentionView,
    configured: &[ConfiguredPlugin],
    request: &PageRequest,
) -> Vec<(String, String)> {
    let view = &*request.view;
    let group = find_group(problem, view).unwrap_or_default();
    let installed = view
        .plugins
        .iter()
        .map(|plugin| (&plugin.name, &plugin.group));
    let configured = configured
        .iter()
        .map(|plugin| (&plugin.name, &plugin.group));
    let names: BTreeSet<&String> = installed
        .chain(configured)
        .filter(|(_, its_group)| matches_filter(group, its_group))
        .map(|(name, _)| name)
        .filter(|name| problem.subject == **name)
        .collect();
    let mut links: Vec<_> = names
        .into_iter()
        .map(|name| (name.clone(), link::plugin(name, group)))
        .collect();
    if let Some(undo) = &problem.undo
        && request.viewer.may_read(group)
    {
        links.push((format!("change {}", undo.id), link::change(group, undo.id)));
    }
    links
}

fn choose_buttons(problem: &AttentionView, request: &PageRequest) -> Buttons {
    let mut buttons = Vec::new();
    if let Some(undo) = &problem.undo
        && request.viewer.may_change(&undo.group)
    {
        let plugins = undo.plugins.join(",");
        let address = link::change_action(&undo.group, undo.id, "undo", &[("plugin", &plugins)]);
        // Overwriting is a decision for the command line.
        if !undo.overwrite {
            buttons.push(("undo", address));
        }
    }
    Buttons(buttons)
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
    StateBadge::marked(problem.mark(), text)
}

pub(super) fn severity_badge(problem: &AttentionView) -> StateBadge<'_> {
    problem_badge(problem, &problem.severity)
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
            attention: Attention::new(problems, request),
            paging,
        },
    ))
}
