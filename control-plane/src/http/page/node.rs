//! `/nodes/{id}`: one node with its problems, plugins, errors and events.

use std::cmp::Reverse;

use askama::Template;
use kctl_shared::fault::Fault;
use kctl_shared::operation_log;
use kctl_shared::proto::v1::{AttentionView, AuditRequest, GetNodeRequest, NodeView};
use kctl_shared::reach::state_on;
use prost_types::Timestamp;

use super::attention::Attention;
use super::badge::StateBadge;
use super::catalogue::short;
use super::code::CodeLink;
use super::fix::Fix;
use super::link::{self, Buttons};
use super::matrix::kong_state;
use super::moment::{Moment, millis};
use super::summary::what;
use super::visit::Cached;
use super::{Content, Page, Visit};
use crate::http::lookup;
use crate::state::model::DETAILED_OPERATIONS;

/// Newest events that the page shows.
const EVENTS: usize = 50;

#[derive(Default)]
pub(super) struct Node {
    /// What only the leader knows. It changes when Kong reloads or starts.
    detail: Cached<(u64, u64, String, Vec<String>), NodeView>,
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
    async fn render(&mut self, visit: &Visit) -> Result<Content, Fault> {
        let node = lookup::node(&visit.view, &visit.name)?;
        let states = node.plugins.iter().map(|p| p.state.clone()).collect();
        let key = (
            node.reloads,
            node.observed_generation,
            node.kong_state.clone(),
            states,
        );
        let mut client = visit.nodes();
        let detail = self
            .detail
            .get(
                key,
                client.get(GetNodeRequest {
                    id: node.id.clone(),
                    with_modules: false,
                }),
            )
            .await;

        let verb = if node.hold.is_some() {
            "unhold"
        } else {
            "hold"
        };
        let button = (verb, format!("{}/{verb}", link::node(&node.id)));
        let is_own = |item: &&AttentionView| item.nodes.contains(&node.id);
        let page = NodePage {
            node,
            kong: kong_state(node),
            buttons: Buttons(
                visit
                    .viewer
                    .may_change(&node.group)
                    .then_some(button)
                    .into_iter()
                    .collect(),
            ),
            attention: Attention::new(visit.view.attention.iter().filter(is_own)),
            detail,
            events: events(visit, &node.id),
        };
        Ok(Content::new(
            format!(
                "{} {} {}",
                StateBadge::new(&node.state).symbol,
                node.id,
                node.state
            ),
            &page,
        ))
    }
}

/// What operations and people did to the node, newest first.
fn events(visit: &Visit, node: &str) -> Vec<Event> {
    let mut events = Vec::new();
    let records = visit
        .shared
        .state
        .reads
        .audit(&AuditRequest::default())
        .records;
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

    let limit = DETAILED_OPERATIONS + visit.view.operations.len();
    for operation in visit.shared.state.reads.outlines(limit, Some(node)) {
        let lines = operation_log::of(std::slice::from_ref(&operation));
        events.extend(
            lines
                .into_iter()
                .filter(|line| line.node == node)
                .map(|line| Event {
                    at: line.at,
                    operation: operation.id.clone(),
                    source: what(&operation),
                    what: format!("{} {}", line.step, line.what),
                    code: line.code,
                    message: line.message,
                }),
        );
    }

    // The sort is stable: of two events at the same moment, the later one has to come first too.
    events.reverse();
    events.sort_by_key(|event| Reverse(millis(&event.at)));
    events.truncate(EVENTS);
    events
}
