//! Reads what a line of the access log says about its request, by the log's `log_format`.
//!
//! A [`Pattern`] splits a line, and puts each value that kctl reads into its [`Slot`]: the status,
//! the target (the path with its query), and so on. It leaves a slot empty if the line can be split
//! in ways that disagree on it.
//!
//! Each format has two patterns. Take `$status $request_uri $http_user_agent`, and the line
//! `200 /a my agent`:
//!
//! - `any_request` assumes that a client can send any text. It finds the status, but no target,
//!   which could be `/a` or `/a my`.
//! - `usual_request` assumes that a target has no space, and so finds `/a`.

use crate::grpc;
use crate::pattern::{Pattern, Values};
use crate::values::{Escape, parse_last_status, parse_millis, parse_number, split_request_line};
use crate::variables::{Slot, Syntax, split_format};

/// The rest of the format `combined` has nothing that kctl reads.
const COMBINED_BEGINNING: &str = r#"$remote_addr - $remote_user [$time_local] "$request" $status"#;
/// Most variables of a format. Matching may take a stack frame for each.
const MAX_VARIABLES: usize = 256;
/// `$uri` has this in place of the client's path once nginx has turned to Kong's error page.
const ERROR_PAGE: &[u8] = b"/kong_error_handler";

/// What the lines of a format tell about a request, besides its status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoggedFields {
    pub path: bool,
    pub method: bool,
    /// Method and path come from `$request`, which neither plugins nor error pages change.
    pub request_line: bool,
    pub host: bool,
    pub request_time: bool,
    pub upstream_status: bool,
    pub time: bool,
    pub server_port: bool,
    /// The status of every gRPC call, be it a header or a trailer.
    pub grpc_status: bool,
}

/// What a line says about its request. A value that is missing or ambiguous is `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response<'a> {
    /// 0 if the format has none.
    pub status: u16,
    /// The status of the last upstream that was tried.
    pub upstream_status: Option<u16>,
    pub request_time_ms: Option<u32>,
    /// When the request ended, as the log has it.
    pub time: Option<&'a [u8]>,
    pub method: Option<&'a [u8]>,
    /// As the client sent it: percent-encoded, and perhaps with a query.
    pub target: Option<&'a [u8]>,
    pub host: Option<&'a [u8]>,
    pub server_name: Option<&'a [u8]>,
    pub server_port: Option<u16>,
    pub grpc_status: Option<u16>,
    /// `TCP` or `UDP`, for a connection of the stream proxy.
    pub protocol: Option<&'a [u8]>,
    /// How long such a connection was open. That is up to its client, so it is no latency.
    pub session_time_ms: Option<u64>,
}

impl Response<'_> {
    /// How the request ended for its client, as an HTTP status.
    pub fn outcome(&self) -> u16 {
        match (self.status, self.grpc_status) {
            (200, Some(grpc_status)) => grpc::to_http_status(grpc_status),
            (status, _) => status,
        }
    }
}

/// A parsed `log_format`.
#[derive(Clone, Debug)]
pub struct LogFormat {
    pub fields: LoggedFields,
    pub has_status: bool,
    /// A format with line breaks writes several lines for each request.
    pub lines_per_request: usize,
    /// Only this pattern decides on statuses and times, so no client can forge them.
    any_request: Pattern,
    /// Finds the method, target and host where they stand unquoted beside other text.
    usual_request: Pattern,
    target_source: TargetSource,
    escape: Escape,
}

/// The variable from which the target comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetSource {
    /// `$request`, such as `GET /a?b HTTP/1.1`.
    RequestLine,
    /// `$request_uri`, such as `/a?b`.
    Target,
    /// `$uri`: decoded, and without the query.
    DecodedPath,
}

impl LogFormat {
    /// The format that nginx defines itself.
    pub fn combined() -> Option<Self> {
        let mut format = Self::parse(COMBINED_BEGINNING, Escape::Default)?;
        format.any_request.allow_any_end();
        Some(format)
    }

    /// Returns `None` for a format with hundreds of variables.
    pub fn parse(text: &str, escape: Escape) -> Option<Self> {
        let (beginning, variables) = split_format(text);
        if variables.len() > MAX_VARIABLES {
            return None;
        }
        let find = |slot| {
            variables
                .iter()
                .find(|variable| variable.slot == Some(slot))
        };
        let has = |slot| find(slot).is_some();
        let target_source = match find(Slot::Target).map(|variable| variable.name.as_str()) {
            Some("request") => TargetSource::RequestLine,
            Some("request_uri") => TargetSource::Target,
            // `$uri` or `$document_uri`. A format without a target has no original path either.
            _ => TargetSource::DecodedPath,
        };
        Some(Self {
            fields: LoggedFields {
                path: has(Slot::Target),
                method: has(Slot::Method) || target_source == TargetSource::RequestLine,
                request_line: target_source == TargetSource::RequestLine,
                host: has(Slot::Host),
                request_time: has(Slot::RequestTime),
                upstream_status: has(Slot::UpstreamStatus),
                time: has(Slot::Time),
                server_port: has(Slot::ServerPort),
                grpc_status: grpc::has_every_status(&variables),
            },
            has_status: has(Slot::Status),
            lines_per_request: text.lines().count(),
            any_request: Pattern::new(beginning, &variables, escape, Syntax::of_any_request),
            usual_request: Pattern::new(beginning, &variables, escape, Syntax::of_usual_request),
            target_source,
            escape,
        })
    }

    /// Whether the lines of Kong's error pages have the client's path too.
    pub fn has_original_path(&self) -> bool {
        self.target_source != TargetSource::DecodedPath
    }

    /// Returns `None` if the line has another format, or no unambiguous status. If the target has
    /// escapes, it is decoded into `buffer`, and the result borrows it from there.
    pub fn read<'a>(&self, line: &'a [u8], buffer: &'a mut Vec<u8>) -> Option<Response<'a>> {
        let values = self.split(line)?;
        // nginx writes a hyphen, or nothing, for a variable without a value.
        let get = |slot: Slot| values[slot as usize].filter(|value| !matches!(value, [] | [b'-']));

        let (method, target) = match (self.target_source, get(Slot::Target)) {
            (TargetSource::RequestLine, request) => request.and_then(split_request_line).unzip(),
            // The line describes nginx's internal redirect, and not the client's request.
            (TargetSource::DecodedPath, Some(ERROR_PAGE)) => (None, None),
            (_, target) => (get(Slot::Method), target),
        };
        let request_time_ms = get(Slot::RequestTime).and_then(parse_millis);
        Some(Response {
            status: if self.has_status {
                parse_number(get(Slot::Status)?)?
            } else {
                0
            },
            upstream_status: get(Slot::UpstreamStatus).and_then(parse_last_status),
            request_time_ms: request_time_ms.and_then(|ms| ms.try_into().ok()),
            time: get(Slot::Time),
            method,
            target: target.map(|target| self.restore_target(target, buffer)),
            host: get(Slot::Host),
            server_name: get(Slot::ServerName),
            server_port: get(Slot::ServerPort).and_then(parse_number),
            grpc_status: get(Slot::GrpcTrailer)
                .or(get(Slot::GrpcHeader))
                .and_then(parse_number),
            protocol: get(Slot::Protocol),
            session_time_ms: get(Slot::SessionTime).and_then(parse_millis),
        })
    }

    /// Splits with `any_request`, and takes a missing target, host or method from `usual_request`.
    fn split<'a>(&self, line: &'a [u8]) -> Option<Values<'a>> {
        let mut values = self.any_request.split(line)?;
        if self.lacks_part_of_request(&values)
            && let Some(usual) = self.usual_request.split(line)
        {
            for slot in [Slot::Target, Slot::Host, Slot::Method] {
                let index = slot as usize;
                values[index] = values[index].or(usual[index]);
            }
        }
        Some(values)
    }

    /// Whether the format has a target, host or method that `values` lacks.
    fn lacks_part_of_request(&self, values: &Values<'_>) -> bool {
        let is_empty = |slot: Slot| values[slot as usize].is_none();
        // A request line brings the method along with the target.
        let has_separate_method =
            self.fields.method && self.target_source != TargetSource::RequestLine;
        (self.fields.path && is_empty(Slot::Target))
            || (self.fields.host && is_empty(Slot::Host))
            || (has_separate_method && is_empty(Slot::Method))
    }

    /// Returns the target as a client would send it. That resolves the log's escapes such as
    /// `\x22`, and encodes `%` and `?` again if nginx has decoded the path.
    fn restore_target<'a>(&self, mut text: &'a [u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
        let is_decoded = self.target_source == TargetSource::DecodedPath;
        let first_change = if is_decoded {
            memchr::memchr3(b'\\', b'%', b'?', text)
        } else {
            memchr::memchr(b'\\', text)
        };
        if first_change.is_none() {
            return text;
        }
        buffer.clear();
        while let Some((byte, rest)) = self.escape.split_first(text) {
            match byte {
                b'%' if is_decoded => buffer.extend(b"%25"),
                b'?' if is_decoded => buffer.extend(b"%3F"),
                _ => buffer.push(byte),
            }
            text = rest;
        }
        buffer
    }
}
