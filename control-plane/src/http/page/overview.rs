//! `/`: the overview, with health, problems, running operations, the latest changes, and the nodes
//! by plugin. At rest, it fits one screen.

use askama::Template;
use kctl_protocol::fault::Fault;
use kctl_protocol::report::status::{keep_foremost, list_causes};

use super::PageRequest;
use super::attention::Attention;
use super::frame::Content;
use super::history::ChangeList;
use super::matrix::Matrix;
use super::nodes::sort_by_urgency;
use super::operation::OperationCard;
use super::quorum::Quorum;
use super::summary::Summary;

/// How many of each the page shows. Other pages have the rest.
const MAX_PROBLEMS: usize = 8;
const MAX_CHANGES: usize = 5;
const MAX_RUNNING: usize = 5;
const MAX_NODES: usize = 15;

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage<'a> {
    summary: &'a Summary,
    attention: Attention<'a>,
    /// The number of all problems, including those that are not shown.
    problems: usize,
    changes: ChangeList<'a>,
    running: Vec<OperationCard<'a>>,
    more_running: usize,

    matrix: Matrix<'a>,
    nodes: usize,

    /// Only while the control plane has no leader, when the other parts may be out of date.
    quorum: Option<Quorum<'a>>,
}

pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let view = &*request.view;
    let summary = Summary::new(view);

    let mut nodes = sort_by_urgency(view, view.nodes.iter());
    nodes.truncate(MAX_NODES);
    let changes = view
        .changes
        .iter()
        .filter(|change| request.viewer.may_read(&change.group));

    let has_leader = view
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.leader.is_some());
    let mut causes = list_causes(&view.attention, &view.operations);
    let problems = causes.len();
    // Leave out warnings about an operation: its card says what it waits for, and has the buttons.
    causes.retain(|cause| cause.problem.is_error() || cause.operation.is_none());
    keep_foremost(&mut causes, MAX_PROBLEMS);

    let page = OverviewPage {
        summary: &summary,
        attention: Attention::of_causes(&causes, request),
        problems,
        changes: ChangeList::new(changes.take(MAX_CHANGES), request).brief(),
        running: request
            .running_operations()
            .take(MAX_RUNNING)
            .map(|o| OperationCard::new(o, request))
            .collect(),
        more_running: request.running_operations().skip(MAX_RUNNING).count(),

        matrix: Matrix::new(view, &nodes, ""),
        nodes: view.nodes.len(),

        quorum: (!has_leader)
            .then(|| Quorum::new(view.cluster.as_ref(), request.shared.state.member)),
    };
    Ok(Content {
        announcement: summary.sentence.clone(),
        ..Content::new(&summary.title, &page)
    })
}
