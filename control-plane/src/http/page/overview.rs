//! `/`: the overview, with the most important problems, changes, operations, nodes and plugins.

use askama::Template;
use kctl_shared::fault::Fault;

use super::PageRequest;
use super::attention::{Attention, select_problems};
use super::catalogue::Catalogue;
use super::frame::Content;
use super::history::ChangeList;
use super::matrix::Matrix;
use super::nodes::{StateCounts, sort_by_urgency};
use super::operation::OperationCard;
use super::operations::OperationTable;
use super::quorum::Quorum;
use super::summary::Summary;

/// How many of each the page shows. Other pages have the rest.
const MAX_PROBLEMS: usize = 8;
const MAX_CHANGES: usize = 5;
const MAX_RUNNING: usize = 5;
const MAX_ENDED: usize = 5;
const MAX_NODES: usize = 15;
const MAX_PLUGINS: usize = 15;

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage<'a> {
    summary: &'a Summary,
    attention: Attention<'a>,
    problems: usize,
    changes: ChangeList<'a>,
    records_changes: bool,
    running: Vec<OperationCard<'a>>,
    more_running: usize,
    ended: OperationTable<'a>,
    counts: StateCounts<'a>,
    matrix: Matrix<'a>,
    nodes: usize,
    catalogue: Catalogue<'a>,
    plugins: usize,
    quorum: Quorum<'a>,
}

pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let view = &*request.view;
    let summary = Summary::new(view);
    let ended = request.ended_operations(MAX_ENDED);
    let mut nodes = sort_by_urgency(view, view.nodes.iter());
    nodes.truncate(MAX_NODES);
    let changes = view
        .changes
        .iter()
        .filter(|change| request.viewer.may_read(&change.group));

    let page = OverviewPage {
        summary: &summary,
        attention: Attention::new(select_problems(view, MAX_PROBLEMS), request)
            .without_operation_commands(),
        problems: view.attention.len(),
        changes: ChangeList::new(changes.take(MAX_CHANGES), request),
        records_changes: request.records_changes(),
        running: request
            .running_operations()
            .take(MAX_RUNNING)
            .map(|o| OperationCard::new(o, request))
            .collect(),
        more_running: request.running_operations().skip(MAX_RUNNING).count(),
        ended: OperationTable {
            operations: &ended,
            plugins: &request.view.plugins,
        },
        counts: StateCounts::new(view, view.nodes.iter(), &[]),
        matrix: Matrix::new(view, &nodes, ""),
        nodes: view.nodes.len(),
        catalogue: Catalogue::new(request, MAX_PLUGINS),
        plugins: view.plugins.len(),
        quorum: Quorum::new(view.cluster.as_ref(), request.shared.state.member),
    };
    Ok(Content {
        announcement: summary.sentence.clone(),
        ..Content::new(&summary.title, &page)
    })
}
