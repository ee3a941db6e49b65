//! Converts the result of a request to the form that `plugin try --save` stores, and back.
//!
//! The file has one named value, a detail, for each part of the result. A name says who received
//! the part, and then which part it is: `client header etag`, `upstream path`. A plugin's outputs,
//! such as log lines and calls to services, have their channel as the receiver: `udp count`.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Map, Value};

use super::compile;
use super::format::SavedDetails;
use super::stable::Stabilizer;
use crate::details::{self, MessageDetail, MessagePart, Receiver};
use crate::outputs::{Channel, Outputs, PluginOutput};
use crate::run::{ClientResponse, Exchange, Message, UpstreamRequest};

pub(super) const CLIENT_HEADER: &str = "client header ";
pub(super) const CLIENT_BODY: &str = "client body";
pub(super) const REQUEST_ID: &str = "${request id}";
const REQUEST_ID_HEADER: &str = "x-kong-request-id";

/// The request id in the body of Kong's own errors, since Kong 3.5. The four templates for these
/// bodies are in kong/tools/http.lua.
static ID_IN_ERROR: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r#"(?mx) ,\n\x20\x20"request_id":"[0-9a-f]*"
    | ^\x20* (?: (?:<p>)? request_id:\x20 | <requestid> ) [0-9a-f]* (?:</\w+>)? \n"#,
    )
});
/// How Kong names itself in `Via` and `Server`.
static PRODUCT: LazyLock<Regex> =
    LazyLock::new(|| compile(r"(?:, )?(?:[0-9.]+ )?(?:kong/[0-9][\w.-]*|openresty(?:/[0-9.]+)?)"));

/// The details of the response and of the upstream's request, without secrets, times and ids.
pub(super) fn list(exchange: &Exchange, stabilizer: &Stabilizer<'_>) -> SavedDetails {
    let mut exchange = exchange.clone();
    let mut details = take_request_ids(&mut exchange);
    for (detail, value) in details::split(&exchange) {
        let name = name(&detail, |text| stabilizer.convert_text(text));
        details.insert(name, stabilizer.convert_value(&value));
    }
    details
}

/// The details of a plugin's outputs. To stabilize them, it replaces what varies between runs, such
/// as times and ids, with placeholders.
pub(super) fn list_outputs(outputs: &Outputs, stabilizer: &Stabilizer<'_>) -> SavedDetails {
    // Hide secrets first: they would not be recognised once their line is split into words.
    let hidden = outputs.list_recorded().iter().map(|output| PluginOutput {
        address: stabilizer.hide(&output.address),
        text: stabilizer.hide(output.text.expose()).into(),
        ..output.clone()
    });
    let mut details = SavedDetails::new();
    for (detail, value) in details::split_outputs(&Outputs::Recorded(hidden.collect())).iter() {
        let name = name(detail, |text| stabilizer.stabilize_text(text));
        details.insert(name, stabilizer.stabilize_value(value));
    }
    details
}

/// The channel that a detail's name begins with; `None` for the client and the upstream.
pub(super) fn find_channel(name: &str) -> Option<Channel> {
    let (receiver, _) = name.split_once(' ')?;
    let mut channels = Channel::ALL.into_iter();
    channels.find(|channel| channel.as_str() == receiver)
}

/// The name of the detail that counts the outputs on `channel`, such as `udp count`.
pub(super) fn name_count(channel: Channel) -> String {
    name(&MessageDetail::count_of(channel), str::to_owned)
}

/// Whether the detail is the count of a channel other than the log, such as `udp count`.
pub(super) fn is_count_of_sending(name: &str) -> bool {
    parse_output(name).is_some_and(|detail| {
        detail.part == MessagePart::Count && detail.receiver != Receiver::Output(Channel::Log)
    })
}

/// Reads a plugin's outputs back from the saved details.
pub(super) fn build_outputs(details: &SavedDetails) -> Outputs {
    let parsed = details
        .iter()
        .filter_map(|(name, value)| Some((parse_output(name)?, value.clone())));
    Outputs::Restored(parsed.collect())
}

/// Undoes [`name`] for the detail of an output.
fn parse_output(name: &str) -> Option<MessageDetail> {
    let channel = find_channel(name)?;
    let (_, rest) = name.split_once(' ')?;
    let part = match rest.split_once(' ').unwrap_or((rest, "")) {
        // `body` is the whole body, and `body.user` is the field with the JSON path `$.user`.
        _ if rest == "body" => MessagePart::Body(String::new()),
        _ if rest.starts_with("body") => MessagePart::Body(rest.replacen("body", "$", 1)),
        ("address", _) => MessagePart::Address,
        ("method", _) => MessagePart::Method,
        ("path", _) => MessagePart::Path,
        ("count", _) => MessagePart::Count,
        ("argument", name) => MessagePart::QueryArgument(name.to_owned()),
        ("header", name) => MessagePart::Header(name.to_owned()),
        // A line of text, such as one in the log, with `N` in place of each word with digits.
        ("line", line) => MessagePart::Message(line.to_owned()),
        // The word behind one such `N`. `place` names its line and the word before it.
        ("number", place) => MessagePart::Number(place.to_owned()),
        _ => return None,
    };
    let receiver = Receiver::Output(channel);
    Some(MessageDetail { receiver, part })
}

/// Whether the detail is Kong's product name or request id, which are never the work of a plugin.
pub(super) fn is_added_by_kong(name: &str, value: &str) -> bool {
    let is_product = matches!(
        name,
        "client header server" | "client header via" | "upstream header via"
    ) && remove_product(value).is_empty();
    is_product || value == REQUEST_ID
}

pub(super) fn remove_product(value: &str) -> String {
    PRODUCT.replace_all(value, "").into_owned()
}

/// Returns a placeholder for each of Kong's request ids, and cuts the id out of an error's body.
fn take_request_ids(exchange: &mut Exchange) -> SavedDetails {
    let mut ids = SavedDetails::new();
    let mut add = |name: String| ids.insert(name, REQUEST_ID.to_owned());
    let upstream = exchange.upstream.as_ref();
    if upstream.is_some_and(|request| has_request_id(&request.message)) {
        add(format!("upstream header {REQUEST_ID_HEADER}"));
    }
    if let ClientResponse::Response { message, .. } = &mut exchange.answer {
        if has_request_id(message) {
            add(format!("{CLIENT_HEADER}{REQUEST_ID_HEADER}"));
        }
        let body = String::from_utf8_lossy(&message.body).into_owned();
        if ID_IN_ERROR.is_match(&body) {
            message.body = ID_IN_ERROR.replace(&body, "").into_owned().into_bytes();
            add(format!("{CLIENT_BODY}.request_id"));
        }
    }
    ids
}

fn has_request_id(message: &Message) -> bool {
    let mut headers = message.headers.iter();
    headers.any(|(name, _)| name == REQUEST_ID_HEADER)
}

/// The detail's name. `convert` rewrites its variable part, such as the name of a header.
fn name(detail: &MessageDetail, convert: impl Fn(&str) -> String) -> String {
    let receiver = match detail.receiver {
        Receiver::Client => "client",
        Receiver::Upstream => "upstream",
        Receiver::Output(channel) => channel.as_str(),
    };
    let (kind, name) = match &detail.part {
        MessagePart::Address => ("address", ""),
        MessagePart::Method => ("method", ""),
        MessagePart::Path => ("path", ""),
        MessagePart::QueryArgument(name) => ("argument ", name.as_str()),
        MessagePart::Header(name) => ("header ", name.as_str()),
        MessagePart::Body(path) => ("body", path.trim_start_matches('$')),
        MessagePart::Count => ("count", ""),
        MessagePart::Message(line) => ("line ", line.as_str()),
        MessagePart::Number(place) => ("number ", place.as_str()),
    };
    format!("{receiver} {kind}{}", convert(name))
}

pub(super) fn build_response(details: &SavedDetails) -> Message {
    build_message(details, "client")
}

pub(super) fn build_upstream_request(details: &SavedDetails) -> UpstreamRequest {
    let find = |name: &str| details.get(name).cloned().unwrap_or_default();
    let arguments = list_with_prefix(details, "upstream argument ").into_iter();
    let query = Vec::from_iter(arguments.map(|(name, value)| format!("{name}={value}"))).join("&");
    UpstreamRequest {
        address: find("upstream address"),
        method: find("upstream method"),
        path: format!("{}?{query}", find("upstream path")),
        message: build_message(details, "upstream"),
    }
}

/// Rebuilds the message that `receiver` got. The body becomes a flat JSON object with each saved
/// path as a key. It differs from the original, but the comparison splits it into the same details.
fn build_message(details: &SavedDetails, receiver: &str) -> Message {
    let mut fields = Map::new();
    for (path, text) in list_with_prefix(details, &format!("{receiver} body")) {
        let value = serde_json::from_str::<Value>(&text);
        fields.insert(path, value.unwrap_or(Value::String(text)));
    }
    let body = if fields.is_empty() {
        String::new()
    } else {
        Value::Object(fields).to_string()
    };
    Message {
        headers: list_with_prefix(details, &format!("{receiver} header ")),
        body: body.into_bytes(),
    }
}

/// The details whose names begin with `prefix`, with that prefix removed.
fn list_with_prefix(details: &SavedDetails, prefix: &str) -> Vec<(String, String)> {
    details
        .iter()
        .filter_map(|(name, value)| Some((name.strip_prefix(prefix)?.to_owned(), value.clone())))
        .collect()
}
