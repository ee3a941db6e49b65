//! Names the details of an exchange for a file, and builds messages from such details.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Map, Value};

use super::compile;
use super::format::Details;
use super::stable::Stabilizer;
use crate::compare::parts::{self, Detail, Part, Receiver};
use crate::run::{Answer, Exchange, Message, UpstreamRequest};

pub(super) const CLIENT_HEADER: &str = "client header ";
pub(super) const CLIENT_BODY: &str = "client body";
pub(super) const REQUEST_ID: &str = "${request id}";
const REQUEST_ID_HEADER: &str = "x-kong-request-id";

/// What Kong 3.5 has added to its four templates for errors; see kong/tools/http.lua.
static ID_IN_ERROR: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r#"(?mx) ,\n\x20\x20"request_id":"[0-9a-f]*"
    | ^\x20* (?: (?:<p>)? request_id:\x20 | <requestid> ) [0-9a-f]* (?:</\w+>)? \n"#,
    )
});
/// How Kong names itself in `Via` and `Server`.
static PRODUCT: LazyLock<Regex> =
    LazyLock::new(|| compile(r"(?:, )?(?:[0-9.]+ )?(?:kong/[0-9][\w.-]*|openresty(?:/[0-9.]+)?)"));

pub(super) fn list(exchange: &Exchange, stabilizer: &Stabilizer<'_>) -> Details {
    let mut exchange = exchange.clone();
    let mut details = take_request_ids(&mut exchange);
    for (detail, value) in parts::split(&exchange) {
        details.insert(name(&detail, stabilizer), stabilizer.convert_value(&value));
    }
    details
}

/// Whether Kong puts the detail on its messages anyway, so that no control is needed.
pub(super) fn is_stamp(name: &str, value: &str) -> bool {
    let is_product = matches!(
        name,
        "client header server" | "client header via" | "upstream header via"
    ) && remove_product(value).is_empty();
    is_product || value == REQUEST_ID
}

pub(super) fn remove_product(value: &str) -> String {
    PRODUCT.replace_all(value, "").into_owned()
}

fn take_request_ids(exchange: &mut Exchange) -> Details {
    let has_id = |message: &Message| {
        message
            .headers
            .iter()
            .any(|(name, _)| name == REQUEST_ID_HEADER)
    };
    let mut names = Vec::new();
    if exchange
        .upstream
        .as_ref()
        .is_some_and(|request| has_id(&request.message))
    {
        names.push(format!("upstream header {REQUEST_ID_HEADER}"));
    }
    if let Answer::Response { message, .. } = &mut exchange.answer {
        if has_id(message) {
            names.push(format!("{CLIENT_HEADER}{REQUEST_ID_HEADER}"));
        }
        let body = String::from_utf8_lossy(&message.body).into_owned();
        if ID_IN_ERROR.is_match(&body) {
            message.body = ID_IN_ERROR.replace(&body, "").into_owned().into_bytes();
            names.push(format!("{CLIENT_BODY}.request_id"));
        }
    }
    names
        .into_iter()
        .map(|name| (name, REQUEST_ID.to_owned()))
        .collect()
}

fn name(detail: &Detail, stabilizer: &Stabilizer<'_>) -> String {
    let receiver = match detail.receiver {
        Receiver::Client => "client",
        Receiver::Upstream => "upstream",
    };
    let (kind, name) = match &detail.part {
        Part::Address => ("address", ""),
        Part::Method => ("method", ""),
        Part::Path => ("path", ""),
        Part::QueryArgument(name) => ("argument ", name.as_str()),
        Part::Header(name) => ("header ", name.as_str()),
        Part::Body(path) => ("body", path.trim_start_matches('$')),
    };
    format!("{receiver} {kind}{}", stabilizer.convert_text(name))
}

pub(super) fn build_response(details: &Details) -> Message {
    build_message(details, "client")
}

pub(super) fn build_upstream_request(details: &Details) -> UpstreamRequest {
    let find = |name: &str| details.get(name).cloned().unwrap_or_default();
    let arguments = select(details, "upstream argument ").into_iter();
    let query = Vec::from_iter(arguments.map(|(name, value)| format!("{name}={value}"))).join("&");
    UpstreamRequest {
        address: find("upstream address"),
        method: find("upstream method"),
        path: format!("{}?{query}", find("upstream path")),
        message: build_message(details, "upstream"),
    }
}

/// The body becomes a flat JSON object, which the comparison splits into the same details.
fn build_message(details: &Details, receiver: &str) -> Message {
    let mut fields = Map::new();
    for (path, text) in select(details, &format!("{receiver} body")) {
        let value = serde_json::from_str::<Value>(&text);
        fields.insert(path, value.unwrap_or(Value::String(text)));
    }
    let body = if fields.is_empty() {
        String::new()
    } else {
        Value::Object(fields).to_string()
    };
    Message {
        headers: select(details, &format!("{receiver} header ")),
        body: body.into_bytes(),
    }
}

fn select(details: &Details, prefix: &str) -> Vec<(String, String)> {
    details
        .iter()
        .filter_map(|(name, value)| Some((name.strip_prefix(prefix)?.to_owned(), value.clone())))
        .collect()
}
