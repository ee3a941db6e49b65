//! Reads a request from the fields of an access log.

use std::borrow::Cow;

use super::rule::Methods;
use crate::matching::url::{normalize, split_port};

/// Kong's `error_page` handles these statuses if nginx causes them. It turns the method into GET.
const ERROR_PAGE_STATUSES: [u16; 14] = [
    400, 404, 405, 408, 411, 412, 413, 414, 417, 494, 500, 502, 503, 504,
];
/// The answers to a malformed request, and to a request that matches no route.
const STATUSES_WITHOUT_ROUTE: [u16; 3] = [400, 404, 494];

/// The fields of a log that tell a request's route.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoggedRequest<'a> {
    pub method: Option<&'a [u8]>,
    pub method_source: MethodSource,
    /// It may have a port.
    pub host: Option<&'a [u8]>,
    /// It may have a query.
    pub target: &'a [u8],
    pub status: Option<u16>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MethodSource {
    /// `$request`, which keeps the client's method.
    #[default]
    RequestLine,
    /// `$request_method`, which plugins and error pages change.
    Variable,
}

impl LoggedRequest<'_> {
    /// The method, unless an error page may have replaced it.
    pub(super) fn find_method(&self) -> Option<&[u8]> {
        let may_be_error_page = self.method_source == MethodSource::Variable
            && self.method == Some(b"GET")
            && self
                .status
                .is_none_or(|status| ERROR_PAGE_STATUSES.contains(&status));
        if may_be_error_page { None } else { self.method }
    }

    /// Whether the status shows that Kong has found a route.
    pub(super) fn has_route(&self) -> bool {
        self.status
            .is_some_and(|status| !STATUSES_WITHOUT_ROUTE.contains(&status))
    }
}

/// What a log shows of a request, in the form that Kong's router gets.
pub struct RouterRequest<'a> {
    /// Its method, or all methods if the log lacks it.
    pub methods: Methods,
    /// The method is known, but a plugin may have set it.
    pub may_have_new_method: bool,
    /// In lower case.
    pub host: Option<&'a str>,
    /// The logged host has upper-case letters. Kong's router is case-sensitive and the route table
    /// is not, so a match of such a host is uncertain.
    pub has_capitals: bool,
    pub path: &'a str,
}

impl RouterRequest<'_> {
    /// Drops the host, and the method if it is from `$request_method`. nginx logs these as plugins
    /// have rewritten them, so they may differ from what Kong's router got.
    pub fn keep_only_original_values(mut self) -> Self {
        self.host = None;
        if self.may_have_new_method {
            self.methods = Methods::of_request(None);
            self.may_have_new_method = false;
        }
        self
    }
}

/// The normalized path of a target such as `/a?b` or `http://host/a`.
/// `None` for a target that nginx rejects before Kong's router runs.
pub fn extract_path(target: &[u8]) -> Option<Cow<'_, str>> {
    let url = memchr::memchr(b'?', target).map_or(target, |query| &target[..query]);
    let Ok(url) = str::from_utf8(url) else {
        // Replace the invalid bytes and start over. The result can then not borrow from `target`.
        let repaired = String::from_utf8_lossy(url);
        return Some(extract_path(repaired.as_bytes())?.into_owned().into());
    };
    if url.starts_with('/') {
        return Some(normalize(url));
    }
    let (_scheme, rest) = url.split_once("://")?;
    Some(normalize(rest.find('/').map_or("/", |at| &rest[at..])))
}

/// The host in lower case, without its port.
pub fn extract_host(authority: &[u8]) -> Option<Cow<'_, str>> {
    let (host, _port) = split_port(str::from_utf8(authority).ok()?);
    Some(if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_ascii_lowercase().into()
    } else {
        host.into()
    })
}
