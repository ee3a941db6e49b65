//! The dashboard's page `/nodes/{id}`: one node with its problems, running operations, plugins,
//! errors and events.

use std::cmp::Reverse;

use askama::Template;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation::{NodeResult, StepPhase};
use kctl_protocol::operation_log::step_title;
use kctl_protocol::proto::v1::{
    AuditRequest, GetNodeRequest, NodeStepView, NodeView, OperationView, StepView,
};
use kctl_protocol::reach::state_on;
use kctl_state::state::CONTROL_PLANE;
use kctl_state::state::model::DETAILED_OPERATIONS;
use prost_types::Timestamp;

use super::PageRequest;
use super::advice::Advice;
use super::attention::Attention;
use super::badge::StateBadge;
use super::catalogue::short_digest;
use super::code::CodeLink;
use super::frame::{Content, Page};
use super::link::{self, Buttons};
use super::matrix::kong_state;
use super::moment::{Moment, millis};
use super::operation::{OperationCard, phase_badge};
use super::request::Cached;
use super::summary::operation_title;
use crate::http::lookup;

/// Newest events that the page shows.
const MAX_EVENTS: usize = 50;
/// Running operations that get a card. The events list the others too.
const MAX_RUNNING: usize = 5;

/// The cache that an open page keeps between its updates.
#[derive(Default)]
pub(super) struct Node {
    /// The details that the status view lacks, which come from the leader.
    detail: Cached<DetailKey, NodeView>,
}

/// The cached details are read again when one of these values changes, as after a reload of Kong.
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
    running: Vec<RunningOperation<'a>>,
    detail: &'a Result<NodeView, Fault>,
    events: Vec<Event>,
}

/// An operation that includes the node. Its card has the traffic, the pause and the buttons.
struct RunningOperation<'a> {
    /// How far it is on this node.
    progress: String,
    card: OperationCard<'a>,
}

struct Event {
    at: Option<Timestamp>,
    /// Address of the operation's progress; `None` for a person's change of the node.
    address: Option<String>,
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
        // The call reaches the leader only if the cache awaits it.
        let mut client = request.node_client();
        let call = client.get(GetNodeRequest {
            id: node.id.clone(),
            with_modules: false,
        });
        let detail = self.detail.get(key, call).await;

        let problems = request
            .view
            .attention
            .iter()
            .filter(|problem| problem.nodes.contains(&node.id));
        let address = link::node(&node.id);
        let page = NodePage {
            node,
            kong: kong_state(node),
            buttons: hold_button(request, &node.group, &address, node.hold.is_some()),
            attention: Attention::new(problems, request),
            running: list_running(request, &node.id),
            detail,
            events: list_events(request, &node.id),
        };
        let symbol = StateBadge::new(&node.state).symbol;
        let title = format!("{} {} {}", symbol, node.id, node.state);
        Ok(Content::new(title, &page))
    }
}

/// While a node or group is on hold, kctl begins no change on it. `page` is its address.
pub(super) fn hold_button(
    request: &PageRequest,
    group: &str,
    page: &str,
    is_held: bool,
) -> Buttons {
    if !request.viewer.may_change(group) {
        return Buttons::default();
    }
    let verb = if is_held { "unhold" } else { "hold" };
    Buttons(vec![(verb, format!("{page}/{verb}"))])
}

fn list_running<'a>(request: &'a PageRequest, node: &str) -> Vec<RunningOperation<'a>> {
    request
        .running_operations()
        .filter(|operation| !list_steps(operation, node).is_empty())
        .take(MAX_RUNNING)
        .map(|operation| RunningOperation {
            progress: describe_progress(operation, node),
            card: OperationCard::new(operation, request),
        })
        .collect()
}

/// The steps that include the node, each with the node's part in it.
fn list_steps<'a>(
    operation: &'a OperationView,
    node: &str,
) -> Vec<(&'a StepView, &'a NodeStepView)> {
    operation
        .steps
        .iter()
        .filter_map(|step| Some((step, step.nodes.iter().find(|part| part.node == node)?)))
        .collect()
}

/// The node's first unfinished step, or else its last, e.g. `enable wave 1 verified`.
fn describe_progress(operation: &OperationView, node: &str) -> String {
    let mut steps = list_steps(operation, node);
    // Leave out the steps that ended before the node had finished them.
    steps.retain(|(step, part)| {
        let is_step_open = step.phase == StepPhase::Running || step.phase == StepPhase::Pending;
        is_step_open || part.finished_at.is_some()
    });
    let unfinished = steps.iter().find(|(_, part)| part.finished_at.is_none());
    match unfinished.or(steps.last()) {
        Some((step, part)) => format!("{} {}", step_title(step), part.status),
        None => "unchanged".to_owned(),
    }
}

/// One event for a whole operation: its result, and what went wrong on this node.
fn summarize_operation(operation: &OperationView, node: &str) -> Event {
    let mut event = Event {
        at: operation.finished_at.or(operation.created_at),
        address: Some(link::operation(operation)),
        source: operation_title(operation),
        what: phase_badge(operation).text.to_owned(),
        code: String::new(),
        message: operation.reason.clone(),
    };
    // An operation goes on without a node that is excused.
    let setback = list_steps(operation, node)
        .into_iter()
        .find(|(_, part)| part.status == NodeResult::Failed || part.status == NodeResult::Excused);
    if let Some((step, part)) = setback {
        event.what = format!(
            "{}; {} here in {}",
            event.what,
            part.status,
            step_title(step)
        );
        event.code.clone_from(&part.code);
        event.message.clone_from(&part.message);
    }
    event
}

/// What operations and people did to the node, newest first.
fn list_events(request: &PageRequest, node: &str) -> Vec<Event> {
    let mut events = list_audit_events(request, node);

    // Only the running operations and the newest ended ones still list all their nodes.
    let limit = DETAILED_OPERATIONS + request.view.operations.len();
    for operation in request.reads().operation_outlines(limit, Some(node)) {
        events.push(summarize_operation(&operation, node));
    }

    // The audit log is oldest first. Reversing it keeps its records with equal times newest first.
    events.reverse();
    events.sort_by_key(|event| Reverse(millis(&event.at)));
    events.truncate(MAX_EVENTS);
    events
}

/// The node's changes outside of operations, such as a hold, without the leader's bookkeeping.
fn list_audit_events(request: &PageRequest, node: &str) -> Vec<Event> {
    let mut events = Vec::new();
    let records = request.reads().audit(&AuditRequest::default()).records;
    for record in records
        .into_iter()
        .filter(|record| record.node == node && record.operation.is_empty())
        .filter(|record| record.who != CONTROL_PLANE)
    {
        events.push(Event {
            at: record.created_at,
            address: None,
            source: record.who,
            what: record.verb,
            code: String::new(),
            message: format!("{} {}", record.detail, record.reason),
        });
    }
    events
}
