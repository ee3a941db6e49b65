//! The dashboard's page `/nodes/{id}`: one node with its problems, plugins, errors and events.

use std::cmp::Reverse;

use askama::Template;
use kctl_shared::fault::Fault;
use kctl_shared::operation_log;
use kctl_shared::proto::v1::{AuditRequest, GetNodeRequest, NodeView};
use kctl_shared::reach::state_on;
use prost_types::Timestamp;

use super::advice::Advice;
use super::attention::Attention;
use super::badge::StateBadge;
use super::catalogue::short_digest;
use super::code::CodeLink;
use super::link::{self, Buttons};
use super::matrix::kong_state;
use super::moment::{Moment, millis};
use super::request::Cached;
use super::summary::operation_title;
use super::{Content, Page, PageRequest};
use crate::http::lookup;
use crate::state::model::DETAILED_OPERATIONS;

/// Newest events that the page shows.
const MAX_EVENTS: usize = 50;

#[derive(Default)]
pub(super) struct Node {
    /// The details that the status view lacks, which come from the leader.
    detail: Cached<DetailKey, NodeView>,
}

/// Changes when Kong reloads or starts, and the node's details with it.
#[derive(PartialEq)]
struct DetailKey {
    reloads: u64,
    generation: u64,
    kong_state: String,
    plugin_states: Vec<String>,
}

#[derive(Template)]
#[template(path = "node.html")]
struct NodePage<'a> {
    node: &'a NodeView,
    kong: StateBadge<'a>,
    buttons: Buttons,
    attention: Attention<'a>,
    detail: &'a Result<NodeView, Fault>,
    events: Vec<Event>,
}

struct Event {
    at: Option<Timestamp>,
    /// Id of the operation; empty for a person's change of the node.
    operation: String,
    /// The operation in words, or the author.
    source: String,
    what: String,
    code: String,
    message: String,
}

impl Page for Node {
    async fn render(&mut self, request: &PageRequest) -> Result<Content, Fault> {
        let node = lookup::node(&request.view, &request.name)?;
        let key = DetailKey {
            reloads: node.reloads,
            generation: node.observed_generation,
            kong_state: node.kong_state.clone(),
            plugin_states: node.plugins.iter().map(|p| p.state.clone()).collect(),
        };
        let mut client = request.node_client();
        let call = client.get(GetNodeRequest {
            id: node.id.clone(),
            with_modules: false,
        });
        let detail = self.detail.get(key, call).await;

        let verb = if node.hold.is_some() {
            "unhold"
        } else {
            "hold"
        };
        let buttons = if request.viewer.may_change(&node.group) {
            Buttons(vec![(verb, format!("{}/{verb}", link::node(&node.id)))])
        } else {
            Buttons::default()
        };
        let problems = request
            .view
            .attention
            .iter()
            .filter(|problem| problem.nodes.contains(&node.id));
        let page = NodePage {
            node,
            kong: kong_state(node),
            buttons,
            attention: Attention::new(problems),
            detail,
            events: events(request, &node.id),
        };
        let symbol = StateBadge::new(&node.state).symbol;
        let title = format!("{} {} {}", symbol, node.id, node.state);
        Ok(Content::new(title, &page))
    }
}

/// What operations and people did to the node, newest first.
fn events(request: &PageRequest, node: &str) -> Vec<Event> {
    let mut events = Vec::new();

    // Changes outside of operations come from the audit log.
    let records = request.reads().audit(&AuditRequest::default()).records;
    for record in records
        .into_iter()
        .filter(|record| record.node == node && record.operation.is_empty())
    {
        events.push(Event {
            at: record.created_at,
            operation: String::new(),
            source: record.who,
            what: record.verb,
            code: String::new(),
            message: format!("{} {}", record.detail, record.reason),
        });
    }

    // The others come from the running operations, and the ended ones that still have details.
    let limit = DETAILED_OPERATIONS + request.view.operations.len();
    for operation in request.reads().operation_outlines(limit, Some(node)) {
        let lines = operation_log::collect_lines(std::slice::from_ref(&operation));
        events.extend(
            lines
                .into_iter()
                .filter(|line| line.node == node)
                .map(|line| Event {
                    at: line.at,
                    operation: operation.id.clone(),
                    source: operation_title(&operation),
                    what: format!("{} {}", line.step, line.what),
                    code: line.code,
                    message: line.message,
                }),
        );
    }

    // Reverse before the stable sort, so that events with the same time are newest first too.
    events.reverse();
    events.sort_by_key(|event| Reverse(millis(&event.at)));
    events.truncate(MAX_EVENTS);
    events
}
