//! Splits the result of a request into details that can be compared one by one, such as "the
//! upstream's header `x-user`". A value that always varies, such as a request id, then makes only
//! its own detail useless for the comparison.
//!
//! The result is the client's response, the upstream's request, and the plugin's outputs: calls to
//! other services, log lines and the like. A [`Channel`] is one kind of output.

mod outputs;
mod variations;

use std::collections::BTreeMap;

use kctl_router::matching::url::split_target;
use serde_json::Value;

pub(crate) use self::outputs::{find_message, split_outputs};
pub(crate) use self::variations::{Variations, list_all, switches_often};
use crate::outputs::Channel;
use crate::run::{ClientResponse, Exchange, Message, UpstreamRequest};

/// These follow from the body, the clock or chance, so they tell nothing more about a plugin.
const IGNORED_HEADERS: [&str; 7] = [
    "content-length",
    "date",
    "transfer-encoding",
    "x-kong-proxy-latency",
    "x-kong-request-id",
    "x-kong-response-latency",
    "x-kong-upstream-latency",
];
/// Prefixes of headers whose values depend on the clock and on how many requests the rehearsal has
/// sent. Only their presence is compared.
const COUNTERS: [&str; 3] = [
    "ratelimit-remaining",
    "ratelimit-reset",
    "x-ratelimit-remaining-",
];

/// The value of each detail. The values of a repeated header or argument are joined with commas.
pub type Details = BTreeMap<MessageDetail, String>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageDetail {
    pub receiver: Receiver,
    pub part: MessagePart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Receiver {
    Client,
    Upstream,
    Output(Channel),
}

/// A part of an HTTP message, or of an output.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MessagePart {
    Address,
    Method,
    Path,
    QueryArgument(String),
    Header(String),
    /// With a path into a JSON body, such as `$.user.roles[]`. Any other body has an empty path.
    Body(String),
    /// The number of outputs on a channel. It is absent without any.
    Count,
    /// A line of an output, with `N` for each word that has digits. Only its presence is compared.
    Message(String),
    /// One of the words that `N` replaces there, identified by its line and the word before it.
    Number(String),
}

impl MessageDetail {
    pub(crate) fn count_of(channel: Channel) -> Self {
        Self {
            receiver: Receiver::Output(channel),
            part: MessagePart::Count,
        }
    }
}

/// The details of the client's response and the upstream's request. [`split_outputs`] has the rest.
pub(crate) fn split(exchange: &Exchange) -> Details {
    let mut details = Details::new();
    if let ClientResponse::Response { message, .. } = &exchange.answer {
        Splitter::new(Receiver::Client, &mut details).add_message(message);
    }
    if let Some(request) = &exchange.upstream {
        Splitter::new(Receiver::Upstream, &mut details).add_request(request);
    }
    details
}

/// The numbers in the headers that tell the client what is left of its limit.
pub(crate) fn list_remaining(exchange: &Exchange) -> BTreeMap<&str, i64> {
    let ClientResponse::Response { message, .. } = &exchange.answer else {
        return BTreeMap::new();
    };
    let headers = message.headers.iter();
    headers
        .filter(|(name, _)| name.contains("ratelimit-remaining"))
        .filter_map(|(name, value)| Some((name.as_str(), value.parse().ok()?)))
        .collect()
}

/// A cheap test before [`split`]: if true, all details are equal. If false, they still may be.
pub(crate) fn are_identical(one: &Exchange, other: &Exchange) -> bool {
    list_raw_parts(one) == list_raw_parts(other)
}

fn list_raw_parts(exchange: &Exchange) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    if let ClientResponse::Response { message, .. } = &exchange.answer {
        add_raw_message(&mut parts, message);
    }
    if let Some(request) = &exchange.upstream {
        parts.extend([&request.address, &request.method, &request.path].map(String::as_bytes));
        add_raw_message(&mut parts, &request.message);
    }
    parts
}

fn add_raw_message<'a>(parts: &mut Vec<&'a [u8]>, message: &'a Message) {
    for (name, value) in &message.headers {
        if !IGNORED_HEADERS.contains(&name.as_str()) {
            parts.extend([name.as_bytes(), value.as_bytes()]);
        }
    }
    parts.push(&message.body);
}

/// Adds the details of one receiver.
struct Splitter<'a> {
    receiver: Receiver,
    details: &'a mut Details,
}

impl<'a> Splitter<'a> {
    fn new(receiver: Receiver, details: &'a mut Details) -> Self {
        Self { receiver, details }
    }

    fn add_request(&mut self, request: &UpstreamRequest) {
        let (path, query) = split_target(&request.path);
        self.add(MessagePart::Address, &request.address);
        self.add(MessagePart::Method, &request.method);
        self.add(MessagePart::Path, path);
        for argument in query.split_terminator('&') {
            // Reports show names. A word without `=` may be a credential, so it counts as a value.
            let (name, value) = argument
                .split_once('=')
                .unwrap_or(("without a name", argument));
            self.add(MessagePart::QueryArgument(name.into()), value);
        }
        self.add_message(&request.message);
    }

    fn add_message(&mut self, message: &Message) {
        for (name, value) in &message.headers {
            if COUNTERS.iter().any(|prefix| name.starts_with(prefix)) {
                self.add(MessagePart::Header(name.clone()), "counted");
            } else if !IGNORED_HEADERS.contains(&name.as_str()) {
                self.add(MessagePart::Header(name.clone()), value);
            }
        }
        if let Ok(json) = serde_json::from_slice(&message.body) {
            self.add_json("$", &json);
        } else if !message.body.is_empty() {
            let text = String::from_utf8_lossy(&message.body);
            self.add(MessagePart::Body(String::new()), &text);
        }
    }

    fn add_json(&mut self, path: &str, value: &Value) {
        match value {
            Value::Object(fields) if !fields.is_empty() => {
                for (name, inner) in fields {
                    self.add_json(&format!("{path}.{name}"), inner);
                }
            }
            Value::Array(items) if !items.is_empty() => {
                for item in items {
                    self.add_json(&format!("{path}[]"), item);
                }
            }
            _ => self.add(MessagePart::Body(path.to_owned()), &value.to_string()),
        }
    }

    fn add(&mut self, part: MessagePart, value: &str) {
        let receiver = self.receiver;
        self.details
            .entry(MessageDetail { receiver, part })
            .and_modify(|earlier| *earlier = format!("{earlier},{value}"))
            .or_insert_with(|| value.to_owned());
    }
}
