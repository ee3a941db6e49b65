//! `/operations`: running and ended operations.

use askama::Template;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::OperationView;

use super::code::CodeLink;
use super::moment::{Moment, took};
use super::operation::{OperationCard, phase};
use super::paging::Paging;
use super::summary::what;
use super::visit::fits;
use super::{Content, Visit, clip, link};

const PAGE: usize = 50;

#[derive(Debug, Template)]
#[template(path = "operation_table.html")]
pub(super) struct OperationTable<'a> {
    pub operations: &'a [OperationView],
}

#[derive(Template)]
#[template(path = "operations.html")]
struct OperationsPage<'a> {
    running: Vec<OperationCard<'a>>,
    ended: OperationTable<'a>,
    paging: Paging,
}

pub(super) fn render(visit: &Visit) -> Result<Content, Fault> {
    let is_wanted = |o: &OperationView| {
        fits(&visit.query.group, &o.group)
            && o.plugins.iter().any(|name| fits(&visit.query.plugin, name))
    };
    let running = visit
        .running()
        .filter(|o| is_wanted(o))
        .map(|o| OperationCard::new(o, visit))
        .collect();
    let (ended, paging) = Paging::cut(
        visit
            .ended(usize::MAX)
            .into_iter()
            .filter(is_wanted)
            .collect(),
        PAGE,
        visit,
    );

    Ok(Content::new(
        "Operations",
        &OperationsPage {
            running,
            ended: OperationTable { operations: &ended },
            paging,
        },
    ))
}
