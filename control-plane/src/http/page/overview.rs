//! `/`: what is wrong, what runs, and the way to everything else.

use askama::Template;
use kctl_shared::fault::Fault;

use super::attention::{Attention, most_telling};
use super::catalogue::Catalogue;
use super::matrix::Matrix;
use super::nodes::{StateCounts, exceptions_first};
use super::operation::OperationCard;
use super::operations::OperationTable;
use super::quorum::Quorum;
use super::summary::Summary;
use super::{Content, Visit};

/// How many of each the page shows. Other pages have the rest.
const PROBLEMS: usize = 8;
const RUNNING: usize = 5;
const ENDED: usize = 5;
const NODES: usize = 15;
const PLUGINS: usize = 15;

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage<'a> {
    summary: &'a Summary,
    attention: Attention<'a>,
    problems: usize,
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

pub(super) fn render(visit: &Visit) -> Result<Content, Fault> {
    let view = &*visit.view;
    let summary = Summary::new(view);
    let ended = visit.ended(ENDED);
    let mut nodes = exceptions_first(view, view.nodes.iter());
    nodes.truncate(NODES);

    let page = OverviewPage {
        summary: &summary,
        attention: Attention::new(most_telling(view, PROBLEMS)).beside_cards(),
        problems: view.attention.len(),
        running: visit
            .running()
            .take(RUNNING)
            .map(|o| OperationCard::new(o, visit))
            .collect(),
        more_running: visit.running().skip(RUNNING).count(),
        ended: OperationTable { operations: &ended },
        counts: StateCounts::new(view, view.nodes.iter(), &[]),
        matrix: Matrix::new(view, &nodes, ""),
        nodes: view.nodes.len(),
        catalogue: Catalogue::new(view, PLUGINS),
        plugins: view.plugins.len(),
        quorum: Quorum::new(view.cluster.as_ref(), visit.shared.state.member),
    };
    Ok(Content {
        news: summary.sentence.clone(),
        ..Content::new(&summary.title, &page)
    })
}
