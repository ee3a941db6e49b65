//! Decides which variants of a request may be sent. A [`Base`] is a request from the rehearsal's
//! plan, and a variant is a copy of it with some inputs edited, such as a header.
//!
//! A variant must be valid HTTP, and keep the base's route and the credentials invented for it.

use kctl_router::entities::row::list_rows;
use kctl_router::matching::condition::Condition;
use kctl_router::matching::draft::{DEFAULT_HEADERS, Draft, is_same_header};
use kctl_router::matching::route::MatchableRoute;
use kctl_router::matching::url::split_target;
use serde_json::Value;

use super::configured::Configured;
use super::constants::is_printable;
use super::fields::{find_header, read_name};
use super::observation::Observation;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::{PluginInput, Run};

/// The prefix of kctl's own headers, which select a route or control the recording in Kong.
pub const OWN_HEADERS: &str = "x-kctl";
/// These govern the connection or the framing of a message.
const PROTOCOL_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// nginx rejects a request that has one of these twice.
const UNIQUE_HEADERS: [&str; 7] = [
    "authorization",
    "content-range",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
];
/// By default, nginx takes lines of 8 KiB.
const MAX_LINE_BYTES: usize = 8000;
/// A longer name is data that the plugin has used as a key.
const MAX_NAME_BYTES: usize = 64;

pub struct Base {
    pub request: PlannedRequest,
    /// Values from the plugin's configurations, to try as inputs.
    pub configured: Configured,
    /// Variants that edit the body start from the request at this position in the plan. That is a
    /// request for the same route that has a body, such as a POST, or else this request.
    pub with_body: usize,
    route_id: Option<String>,
    /// What the route demands of a request. `None` without a route, or if by kctl's own matching
    /// even the base misses the route.
    condition: Option<Condition>,
}

impl Base {
    /// Takes the request at `position` in the plan. `runs` are the results of sending the plan
    /// through the former and the new gateway, and `observation` is what they show of this request.
    pub fn new(
        plan: &RehearsalPlan,
        position: usize,
        observation: &Observation,
        runs: [&Run; 2],
    ) -> Self {
        let request = &plan.requests[position];
        let planned_route = request.sample().map(|sample| sample.route_id.clone());
        let route_id = planned_route.or_else(|| observation.route_id.clone());
        // `document` is Kong's declarative configuration before the change.
        let mut routes = list_rows(&plan.document, "routes").iter();
        let route = routes.find(|route| route["id"].as_str() == route_id.as_deref());
        let condition = route.map(|row| MatchableRoute::unchanged(row.clone()).condition());
        Self {
            request: request.clone(),
            configured: Configured::find(plan, request, route.unwrap_or(&Value::Null), runs),
            with_body: find_sibling_with_body(plan, request).unwrap_or(position),
            route_id,
            condition: condition.filter(|condition| may_match(condition, request)),
        }
    }

    /// Whether variants may edit `input`, which is a part of the request or of an answer to it.
    pub fn may_vary(&self, input: &PluginInput) -> bool {
        let credentials = &self.request.credentials;
        if credentials
            .iter()
            .any(|credential| credential.inputs.contains(input))
        {
            return false;
        }
        // Unlike a user's probe, a request that kctl has generated needs its values to match the
        // route or to log in. The exceptions are the content type and the default headers.
        let is_needed = !self.request.is_probe() && self.has_value_for(input);
        match input {
            PluginInput::Header(name) if name == "content-type" => true,
            PluginInput::Header(name) if has_default_header(&self.request, name) => true,
            _ if is_needed => false,
            PluginInput::Header(name) | PluginInput::UpstreamHeader(name) => may_edit_header(name),
            PluginInput::Cookie(name) => is_token(name),
            PluginInput::Argument(name)
            | PluginInput::BodyField(name)
            | PluginInput::UpstreamField(name)
            | PluginInput::ServiceField(name) => is_name(name),
            _ => true,
        }
    }

    /// Whether the base has this header, argument or cookie.
    pub fn has_value_for(&self, input: &PluginInput) -> bool {
        let head = &self.request.head;
        let (_, query) = split_target(&head.path);
        match input {
            PluginInput::Header(name) => find_header(&head.headers, name).is_some(),
            PluginInput::Argument(name) => query.split('&').any(|pair| read_name(pair) == *name),
            PluginInput::Cookie(name) => {
                let cookies = find_header(&head.headers, "cookie").unwrap_or_default();
                cookies
                    .split(';')
                    .any(|pair| read_name(pair.trim()) == *name)
            }
            _ => false,
        }
    }

    pub fn accepts(&self, variant: &PlannedRequest) -> bool {
        let is_head_with_body = variant.head.method == "HEAD" && !variant.body.is_empty();
        !is_head_with_body
            && self.accepts_target(&variant.head.path)
            && self.accepts_headers(variant)
            && self
                .condition
                .as_ref()
                .is_none_or(|condition| may_match(condition, variant))
    }

    /// Whether a variant reached the base's route. It may also have reached none, if a global
    /// plugin answered before Kong chose one.
    pub fn has_kept_route(&self, observation: &Observation) -> bool {
        match (&self.route_id, &observation.route_id) {
            (Some(own), Some(taken)) => own == taken,
            (Some(_), None) => observation.is_answered,
            (None, _) => true,
        }
    }

    /// Whether the path and query fit nginx's limit, and stay below the base's path.
    pub fn accepts_target(&self, target: &str) -> bool {
        let (own_path, _) = split_target(&self.request.head.path);
        let (path, _) = split_target(target);
        let has_dots = path.split('/').any(|segment| matches!(segment, "." | ".."));
        target.len() <= MAX_LINE_BYTES && path.starts_with(own_path) && !has_dots
    }

    fn accepts_headers(&self, variant: &PlannedRequest) -> bool {
        let headers = &variant.head.headers;
        let has_duplicate = UNIQUE_HEADERS
            .iter()
            .any(|unique| headers.iter().filter(|(name, _)| name == unique).count() > 1);
        let added = headers
            .iter()
            .filter(|header| !self.request.head.headers.contains(header));
        let fake_upstream_reply = &variant.stubs.upstream;
        let mut invented = added.chain(&fake_upstream_reply.headers);
        !has_duplicate
            && invented.all(|(_, value)| value.len() <= MAX_LINE_BYTES && is_printable(value))
    }
}

/// Whether the planner has added this header only to look like an ordinary client.
pub fn has_default_header(request: &PlannedRequest, name: &str) -> bool {
    let value = find_header(&request.head.headers, name).unwrap_or_default();
    !request.is_probe() && DEFAULT_HEADERS.contains(&(name, value))
}

/// Whether `request` may meet `condition` over HTTP or HTTPS, as written or normalized.
fn may_match(condition: &Condition, request: &PlannedRequest) -> bool {
    condition.may_match_any(&Draft::variants_of(&request.head))
}

/// For a request without a body: the position of one with a body for the same plugin, route and
/// consumer. It must have as many credentials, so that it is logged in alike.
fn find_sibling_with_body(plan: &RehearsalPlan, request: &PlannedRequest) -> Option<usize> {
    if !request.body.is_empty() {
        return None;
    }
    plan.requests.iter().position(|other| {
        other.shares_sample_with(request)
            && other.credentials.len() == request.credentials.len()
            && !other.body.is_empty()
    })
}

fn may_edit_header(name: &str) -> bool {
    let is_of_protocol = PROTOCOL_HEADERS
        .iter()
        .any(|other| is_same_header(other, name));
    is_token(name) && !is_of_protocol && !name.replace('_', "-").starts_with(OWN_HEADERS)
}

fn is_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len()) && is_printable(name)
}

pub fn is_token(name: &str) -> bool {
    is_name(name)
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
