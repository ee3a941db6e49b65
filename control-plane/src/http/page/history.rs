//! The list of changes, newest first, each with its undo. It is the page `/history`, and a part of
//! the overview and of each plugin's page.

use std::cmp::Reverse;

use askama::Template;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::ChangeView;
use kctl_protocol::report::change::{name_outcome, summarize};

use super::PageRequest;
use super::badge::StateBadge;
use super::code::CodeLink;
use super::frame::{Content, clip};
use super::link::{self, Buttons};
use super::moment::{Moment, millis};
use super::paging::Paging;
use super::request::matches_filter;

const PAGE_SIZE: usize = 50;
/// Releases and configurations that a row names. The page of the change has the rest.
const MAX_LINES: usize = 4;

#[derive(Debug, Template)]
#[template(path = "change_list.html")]
pub(super) struct ChangeList<'a> {
    rows: Vec<Row<'a>>,
    has_groups: bool,
    /// One line for each change, and no buttons.
    is_brief: bool,
}

#[derive(Debug)]
struct Row<'a> {
    change: &'a ChangeView,
    badge: StateBadge<'a>,
    lines: Vec<&'a String>,
    /// Number of lines that are not shown.
    more: usize,
    buttons: Buttons,
}

impl<'a> ChangeList<'a> {
    pub fn new(changes: impl IntoIterator<Item = &'a ChangeView>, request: &PageRequest) -> Self {
        let rows = changes.into_iter().map(|change| Row {
            change,
            badge: outcome_badge(change, request),
            lines: change.lines().take(MAX_LINES).collect(),
            more: change.lines().skip(MAX_LINES).count(),
            buttons: undo_button(change, request),
        });
        Self {
            rows: rows.collect(),
            has_groups: request.view.groups.len() > 1,
            is_brief: false,
        }
    }

    pub fn brief(self) -> Self {
        Self {
            is_brief: true,
            ..self
        }
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

/// E.g. `Change 7: apply` or `Change 8: undo of 7`.
pub(super) fn change_title(change: &ChangeView) -> String {
    match change.undoes {
        0 => format!("Change {}: {}", change.id, change.kind),
        undone => format!("Change {}: undo of {undone}", change.id),
    }
}

pub(super) fn outcome_badge<'a>(change: &'a ChangeView, request: &PageRequest) -> StateBadge<'a> {
    let (mark, outcome) = name_outcome(change, &request.view.attention);
    StateBadge::marked(mark, outcome)
}

pub(super) fn undo_button(change: &ChangeView, request: &PageRequest) -> Buttons {
    if !change.undoable || !request.viewer.may_change(&change.group) {
        return Buttons::default();
    }
    let address = link::change_action(&change.group, change.id, "undo", &[]);
    Buttons(vec![("undo", address)])
}

/// The changes that the viewer may read, newest first. An empty `group` or `plugin` selects all.
pub(super) fn list_changes(request: &PageRequest, group: &str, plugin: &str) -> Vec<ChangeView> {
    let mut changes: Vec<_> = request
        .view
        .groups
        .iter()
        .filter(|view| matches_filter(group, &view.name) && request.viewer.may_read(&view.name))
        .flat_map(|view| request.reads().changes(&view.name))
        .filter(|change| plugin.is_empty() || change.touches(plugin))
        .collect();
    // Sort by time only to merge several groups. A single group keeps the order of its ids, even if
    // the clocks of its leaders disagreed.
    if changes
        .iter()
        .any(|change| change.group != changes[0].group)
    {
        changes.sort_by_key(|change| Reverse(millis(&change.created_at)));
    }
    changes
}

#[derive(Template)]
#[template(path = "history.html")]
struct HistoryPage<'a> {
    group: &'a str,
    plugin: &'a str,
    changes: ChangeList<'a>,
    paging: Paging,
}

/// `/history`.
pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let group = request.query.group.trim();
    let plugin = request.query.plugin.trim();
    if !group.is_empty() {
        request.viewer.ensure_may_read(group)?;
    }
    let (changes, paging) =
        Paging::paginate(list_changes(request, group, plugin), PAGE_SIZE, request);
    let page = HistoryPage {
        group,
        plugin,
        changes: ChangeList::new(&changes, request),
        paging,
    };
    Ok(Content::new("History", &page))
}
