//! `/operations`: running and ended operations.

use askama::Template;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{OperationView, PluginView};

use super::code::CodeLink;
use super::frame::{Content, clip};
use super::moment::{Moment, format_elapsed};
use super::operation::{OperationCard, result_badge};
use super::paging::Paging;
use super::request::matches_filter;
use super::summary::operation_title;
use super::{PageRequest, link};

const PAGE_SIZE: usize = 50;

#[derive(Debug, Template)]
#[template(path = "operation_table.html")]
pub(super) struct OperationTable<'a> {
    pub operations: &'a [OperationView],
    pub plugins: &'a [PluginView],
}

#[derive(Template)]
#[template(path = "operations.html")]
struct OperationsPage<'a> {
    running: Vec<OperationCard<'a>>,
    ended: OperationTable<'a>,
    paging: Paging,
}

pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let matches_query = |operation: &OperationView| {
        matches_filter(&request.query.group, &operation.group)
            && operation
                .plugins
                .iter()
                .any(|name| matches_filter(&request.query.plugin, name))
    };
    let running = request
        .running_operations()
        .filter(|operation| matches_query(operation))
        .map(|operation| OperationCard::new(operation, request))
        .collect();
    let mut ended = request.ended_operations();
    ended.retain(matches_query);
    let (ended, paging) = Paging::paginate(ended, PAGE_SIZE, request);

    Ok(Content::new(
        "Operations",
        &OperationsPage {
            running,
            ended: OperationTable {
                operations: &ended,
                plugins: &request.view.plugins,
            },
            paging,
        },
    ))
}
