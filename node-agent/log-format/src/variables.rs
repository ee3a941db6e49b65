//! What nginx can write for each variable of a `log_format`, and which variables kctl reads.
//!
//! A line of the log does not mark where one value ends and the next begins. The [`Syntax`] of each
//! variable narrows that down: it gives the longest possible value, and rejects incomplete ones.

use crate::values::{ISO_TIME_BYTES, LOCAL_TIME_BYTES, split_request_line};

const STATUS_DIGITS: usize = 3;

/// A fact about a request that kctl takes from its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Slot {
    Status,
    UpstreamStatus,
    Time,
    RequestTime,
    Method,
    Target,
    Host,
    GrpcHeader,
    GrpcTrailer,
    Protocol,
    SessionTime,
    ServerName,
    ServerPort,
}

impl Slot {
    pub const COUNT: usize = Self::ServerPort as usize + 1;

    /// The variables that can fill each slot, the best one first.
    const SOURCES: [(Self, &[&str]); Self::COUNT] = [
        (Self::Status, &["status"]),
        (Self::UpstreamStatus, &["upstream_status"]),
        (Self::Time, &["msec", "time_iso8601", "time_local"]),
        (Self::RequestTime, &["request_time"]),
        (Self::Method, &["request_method"]),
        (
            Self::Target,
            &["request", "request_uri", "uri", "document_uri"],
        ),
        // Kong routes by the header, with its port.
        (Self::Host, &["http_host", "host"]),
        // `$grpc_status` is the usual name for a `map` of the other variables.
        (
            Self::GrpcHeader,
            &[
                "sent_http_grpc_status",
                "grpc_status",
                "upstream_http_grpc_status",
            ],
        ),
        (
            Self::GrpcTrailer,
            &["sent_trailer_grpc_status", "upstream_trailer_grpc_status"],
        ),
        (Self::Protocol, &["protocol"]),
        (Self::SessionTime, &["session_time"]),
        (Self::ServerName, &["server_name"]),
        (Self::ServerPort, &["server_port"]),
    ];
}

/// A variable of a format, and the literal text after it.
#[derive(Debug)]
pub(crate) struct Variable<'a> {
    pub name: String,
    pub slot: Option<Slot>,
    pub separator: &'a str,
}

/// Splits a format into the text before its first variable, and its variables.
pub(crate) fn split_format(format: &str) -> (&str, Vec<Variable<'_>>) {
    let mut parts = format.split('$');
    let beginning = parts.next().unwrap_or_default();
    let mut variables: Vec<_> = parts.map(parse_variable).collect();
    for (slot, names) in Slot::SOURCES {
        let find = |name: &&str| variables.iter().position(|variable| variable.name == *name);
        if let Some(index) = names.iter().find_map(find) {
            variables[index].slot = Some(slot);
        }
    }
    (beginning, variables)
}

/// Parses the text after a `$`. The name may be in braces.
fn parse_variable(text: &str) -> Variable<'_> {
    let braced = text.strip_prefix('{').and_then(|rest| rest.split_once('}'));
    let (name, separator) = braced.unwrap_or_else(|| {
        let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        text.split_at(end.unwrap_or(text.len()))
    });
    Variable {
        name: name.to_ascii_lowercase(),
        slot: None,
        separator,
    }
}

/// Limits the values that a variable can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syntax {
    Status,
    /// A time of so many bytes.
    Time(usize),
    Integer,
    /// Seconds with three decimals.
    Seconds,
    /// Nothing, a number, or one for each upstream that was tried.
    Numbers,
    /// The same with statuses.
    Statuses,
    /// Text without spaces.
    Word,
    /// A word, or one for each upstream or proxy.
    Words,
    /// Anything that a client may send.
    Text,
    RequestLine,
    Method,
    Host,
    PathAndQuery,
    Path,
}

impl Syntax {
    /// The syntax that holds for any text from a client.
    pub fn of_any_request(variable: &str) -> Self {
        match variable {
            "status" => Self::Status,
            "time_local" => Self::Time(LOCAL_TIME_BYTES),
            "time_iso8601" => Self::Time(ISO_TIME_BYTES),
            "msec" | "request_time" | "session_time" => Self::Seconds,
            "body_bytes_sent"
            | "bytes_received"
            | "bytes_sent"
            | "connection"
            | "connection_requests"
            | "pid"
            | "request_length" => Self::Integer,
            "gzip_ratio"
            | "remote_port"
            | "server_port"
            | "upstream_bytes_received"
            | "upstream_bytes_sent"
            | "upstream_connect_time"
            | "upstream_header_time"
            | "upstream_response_length"
            | "upstream_response_time" => Self::Numbers,
            "upstream_status" => Self::Statuses,
            "host"
            | "hostname"
            | "kong_request_id"
            | "pipe"
            | "protocol"
            | "realip_remote_addr"
            | "remote_addr"
            | "request_id"
            | "request_method"
            | "scheme"
            | "server_addr"
            | "server_name"
            | "ssl_cipher"
            | "ssl_protocol"
            | "upstream_cache_status" => Self::Word,
            "upstream_addr" => Self::Words,
            _ if variable.ends_with("grpc_status") => Self::Word,
            _ => Self::Text,
        }
    }

    /// The narrower syntax that holds for a well-formed request.
    pub fn of_usual_request(variable: &str) -> Self {
        match variable {
            "request" => Self::RequestLine,
            "request_method" => Self::Method,
            "request_uri" => Self::PathAndQuery,
            "uri" | "document_uri" => Self::Path,
            "host" | "http_host" => Self::Host,
            "http_x_forwarded_for" | "proxy_add_x_forwarded_for" => Self::Words,
            "args" | "http_referer" | "query_string" | "remote_user" | "server_protocol" => {
                Self::Word
            }
            _ => Self::of_any_request(variable),
        }
    }

    /// Whether a value must have its greatest length if the format has `next_byte` after it. That
    /// is so if the length is fixed, or if no value contains this byte. In `$pid|…`, for example,
    /// the value takes all digits, because a shorter one would not be followed by `|`.
    pub fn is_longest_before(self, next_byte: u8) -> bool {
        match self {
            Self::Status | Self::Time(_) => true,
            // A list contains spaces, as in `502, 200`.
            Self::Numbers | Self::Statuses | Self::Words if next_byte == b' ' => false,
            _ => {
                let can_contain_byte = self.max_length(&[next_byte]) > 0;
                !can_contain_byte
            }
        }
    }

    /// The greatest length of a value at the beginning of `text`.
    #[inline(always)]
    pub fn max_length(self, text: &[u8]) -> usize {
        let end = match self {
            Self::Status => return text.len().min(STATUS_DIGITS),
            Self::Time(length) => return text.len().min(length),
            Self::Integer => text.iter().position(|byte| !byte.is_ascii_digit()),
            Self::Seconds => text
                .iter()
                .position(|byte| !matches!(byte, b'0'..=b'9' | b'.')),
            Self::Numbers | Self::Statuses => find_end_of_list(text, |byte| {
                matches!(byte, b'0'..=b'9' | b'.' | b'-' | b',' | b':')
            }),
            Self::Words => find_end_of_list(text, |_| true),
            Self::Word | Self::PathAndQuery => memchr::memchr(b' ', text),
            Self::Method => text
                .iter()
                .position(|byte| !matches!(byte, b'A'..=b'Z' | b'_' | b'-')),
            Self::Host => memchr::memchr2(b' ', b'/', text),
            Self::Path => memchr::memchr2(b' ', b'?', text),
            Self::Text | Self::RequestLine => None,
        };
        end.unwrap_or(text.len())
    }

    /// Whether `value`, which is within [`Self::max_length`], is a whole value.
    #[inline(always)]
    pub fn is_complete(self, value: &[u8]) -> bool {
        match self {
            Self::Status => is_status(value),
            Self::Time(length) => value.len() == length && value[0].is_ascii_digit(),
            Self::Integer | Self::Method => !value.is_empty(),
            Self::Seconds => matches!(value, [_, .., b'.', _, _, _]),
            Self::Numbers | Self::Words => is_whole_list(value),
            Self::Statuses => is_whole_list(value) && has_only_statuses(value),
            Self::RequestLine => split_request_line(value).is_some(),
            Self::PathAndQuery | Self::Path => value.starts_with(b"/"),
            Self::Word | Self::Text | Self::Host => true,
        }
    }

    /// Whether a value always has its greatest length if no separator follows it.
    pub fn is_greedy(self) -> bool {
        matches!(self, Self::Host | Self::Path | Self::PathAndQuery)
    }
}

#[inline(always)]
fn is_status(value: &[u8]) -> bool {
    value.len() == STATUS_DIGITS && value.iter().all(u8::is_ascii_digit)
}

/// Checks a list such as `502, - : 200`, in which `-` stands for a missing status.
#[inline(always)]
fn has_only_statuses(list: &[u8]) -> bool {
    list.split(|byte| matches!(byte, b',' | b':' | b' '))
        .filter(|item| !item.is_empty())
        .all(|item| matches!(item, [b'-']) || is_status(item))
}

/// nginx joins the items of a list with `, ` or ` : `. A list neither begins nor ends inside these.
#[inline(always)]
fn is_whole_list(value: &[u8]) -> bool {
    let begins_inside = matches!(value, [b' ', ..] | [b':', b' ', ..]);
    let ends_inside = matches!(value, [.., b',' | b' '] | [.., b' ', b':']);
    !begins_inside && !ends_inside
}

/// Finds the first byte that is not allowed. A space may only join values, as in `, ` and ` : `.
fn find_end_of_list(text: &[u8], is_allowed: impl Fn(u8) -> bool) -> Option<usize> {
    let belongs_to_list = |at: usize| match text[at] {
        b' ' => is_space_between_items(text, at),
        byte => is_allowed(byte),
    };
    (0..text.len()).find(|&at| !belongs_to_list(at))
}

#[inline(always)]
fn is_space_between_items(text: &[u8], at: usize) -> bool {
    let precedes_colon = matches!(text[at..], [b' ', b':', b' ', ..]);
    let follows_comma_or_colon = matches!(text[..at], [.., b',' | b':']);
    precedes_colon || follows_comma_or_colon
}
