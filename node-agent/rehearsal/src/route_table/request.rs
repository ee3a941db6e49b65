//! Reads a request from the fields of an access log.

use std::borrow::Cow;

use super::rule::Methods;
use crate::matching::url::{normalize, split_port};

/// What a log shows of a request, in the form that Kong's router gets.
pub struct Request<'a> {
    /// Its method, or all methods if the log lacks it.
    pub methods: Methods,
    pub host: Option<&'a str>,
    pub path: &'a str,
}

/// The normalized path of a target such as `/a?b` or `http://host/a`.
/// `None` for a target that nginx rejects before Kong's router runs.
pub fn extract_path(target: &[u8]) -> Option<Cow<'_, str>> {
    let url = memchr::memchr(b'?', target).map_or(target, |query| &target[..query]);
    let Ok(url) = str::from_utf8(url) else {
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
