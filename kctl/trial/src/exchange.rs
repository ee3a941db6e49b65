//! The report on one request of `kctl plugin try`: Kong's answer, what the upstream got, and what
//! the plugins logged. Pure.

use std::collections::BTreeMap;

use kctl_protocol::fault::Fault;
use kctl_protocol::intent::IntendedEffects;
use kctl_rehearsal::explore;
use kctl_rehearsal::outputs::{Channel, PluginOutput};
use kctl_rehearsal::plan::{PlannedRequest, RehearsalPlan};
use kctl_rehearsal::run::{ClientResponse, Exchange, Message};
use serde::Serialize;

use crate::log::{self, LogLine};
use crate::staged::Staged;
use crate::verdict;

#[derive(Serialize)]
pub struct RequestReport {
    pub method: String,
    pub path: String,
    /// The name of the route that Kong chose.
    pub route: Option<String>,
    /// Such as `GET with a valid key`, if kctl has authenticated the request.
    pub login: Option<String>,
    /// `None` without a complete answer.
    pub response: Option<ResponseReport>,
    /// `None` if the request did not reach the upstream.
    pub upstream: Option<UpstreamReport>,
    /// What the plugins sent or wrote elsewhere.
    pub outputs: Vec<OutputReport>,
    pub log: Vec<LogLine>,
    pub problems: Vec<Fault>,
}

#[derive(Serialize)]
pub struct OutputReport {
    pub channel: Channel,
    pub address: String,
    /// Empty for a connection that was refused.
    pub text: String,
    pub times: usize,
}

#[derive(Serialize)]
pub struct ResponseReport {
    pub status: u16,
    #[serde(flatten)]
    pub content: MessageContent,
}

#[derive(Serialize)]
pub struct UpstreamReport {
    /// Where Kong would have sent the request.
    pub address: String,
    pub method: String,
    pub path: String,
    #[serde(flatten)]
    pub content: MessageContent,
}

#[derive(Serialize)]
pub struct MessageContent {
    pub headers: BTreeMap<String, Vec<String>>,
    pub body: String,
}

impl RequestReport {
    /// `staged` has the tried plugins, and `intended` the effects that `--accept` allows.
    pub fn new(
        plan: &RehearsalPlan,
        request: &PlannedRequest,
        exchange: &Exchange,
        staged: &Staged<'_>,
        intended: IntendedEffects,
    ) -> Self {
        let mut problems = match exchange.answer {
            // Kong throws when it loses a plugin server, which would hide the crash.
            ClientResponse::Crashed => Vec::new(),
            _ => verdict::find_errors(&exchange.calls, staged),
        };
        // After an uncaught error, a bad answer is only its consequence.
        if problems.is_empty() {
            problems.extend(verdict::check_answer(request, exchange, intended));
        }
        let response = match &exchange.answer {
            ClientResponse::Response { status, message } => Some(ResponseReport {
                status: *status,
                content: message.into(),
            }),
            ClientResponse::Broken | ClientResponse::TimedOut | ClientResponse::Crashed => None,
        };
        let upstream = exchange.upstream.as_ref().map(|upstream| UpstreamReport {
            address: upstream.address.clone(),
            method: upstream.method.clone(),
            path: upstream.path.clone(),
            content: MessageContent::from(&upstream.message),
        });
        let route = exchange
            .route_id
            .as_ref()
            .and_then(|id| plan.routes.get(id));
        let is_authenticated = !request.credentials.is_empty() || request.consumer_id().is_some();
        Self {
            method: request.head.method.clone(),
            path: request.head.path.clone(),
            route: route.map(|route| route.label.clone()),
            login: is_authenticated.then(|| explore::describe(request)),
            response,
            upstream,
            outputs: list_outputs(exchange.outputs.list_recorded(), staged),
            log: log::select(&exchange.log, &exchange.calls, staged),
            problems,
        }
    }
}

/// Leaves out log lines and reordered query arguments, which `log` and `upstream` show already.
fn list_outputs(outputs: &[PluginOutput], staged: &Staged<'_>) -> Vec<OutputReport> {
    outputs
        .iter()
        .filter(|output| !matches!(output.channel, Channel::Log | Channel::Reordering))
        .map(|output| OutputReport {
            channel: output.channel,
            address: output.address.clone(),
            text: staged.quote(&output.text),
            times: output.times,
        })
        .collect()
}

impl From<&Message> for MessageContent {
    fn from(message: &Message) -> Self {
        let mut headers: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, value) in &message.headers {
            headers.entry(name.clone()).or_default().push(value.clone());
        }
        Self {
            headers,
            body: String::from_utf8_lossy(&message.body).into_owned(),
        }
    }
}
