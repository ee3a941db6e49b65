//! Protects browsers and their networks: sets security headers and checks `Host`.
//!
//! Reads need no password on loopback. A page of another site must not read them by pointing its
//! own domain at 127.0.0.1 (DNS rebinding). In that case the browser still sends that domain in
//! `Host`.

use std::net::SocketAddr;

use axum::extract::{Request, State};
use axum::http::header::{self, HeaderName, HeaderValue};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::Response;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::errors::fault_response;
use super::state::Context;

/// Allows no inline code and nothing from other hosts, so that injected markup cannot run even if
/// escaping fails.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

const HEADERS: [(HeaderName, &str); 5] = [
    (header::CONTENT_SECURITY_POLICY, CSP),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (
        HeaderName::from_static("cross-origin-opener-policy"),
        "same-origin",
    ),
    (
        HeaderName::from_static("cross-origin-resource-policy"),
        "same-origin",
    ),
];

/// Sets the headers above, and forbids caching unless the response sets its own `Cache-Control`.
pub(super) async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    for (name, value) in HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers
        .entry(header::CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Host names that a listener accepts. On loopback: the loopback names, and the member's
/// `own_names`, which a local proxy passes on. Otherwise all (`None`), because the member cannot
/// know under which names a network reaches it.
pub fn hosts_for(
    listen: SocketAddr,
    own_names: impl IntoIterator<Item = String>,
) -> Option<Vec<String>> {
    if !listen.ip().is_loopback() {
        return None;
    }
    let mut hosts = vec!["localhost".into(), "127.0.0.1".into(), "[::1]".into()];
    for host in own_names.into_iter().chain([listen.ip().to_string()]) {
        let is_ipv6 = host.contains(':');
        let host = if is_ipv6 { format!("[{host}]") } else { host };
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    Some(hosts)
}

pub(super) async fn check_host(State(shared): Context, request: Request, next: Next) -> Response {
    if let Some(allowed) = &shared.state.allowed_hosts
        && !names_allowed_host(&request, allowed)
    {
        let fault = Fault::new(
            Code::HOST_NOT_ALLOWED,
            "the Host header names a host that this member does not serve",
        )
        .hint(format!("use one of: {}", allowed.join(", ")));
        return fault_response(StatusCode::FORBIDDEN, &fault);
    }
    next.run(request).await
}

fn names_allowed_host(request: &Request, allowed: &[String]) -> bool {
    let Some(host) = requested_host(request.uri(), request.headers()) else {
        return false;
    };
    allowed.iter().any(|name| host.eq_ignore_ascii_case(name))
}

/// The host that the request names, without port. `None` if it names none, several or an invalid
/// one.
fn requested_host(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    if let Some(host) = uri.host() {
        return Some(host.to_owned());
    }
    let mut given = headers.get_all(header::HOST).iter();
    match (given.next(), given.next()) {
        (Some(only), None) => {
            let authority = only.to_str().ok()?.parse::<Authority>().ok()?;
            // `user@host` is not valid in this header.
            (!authority.as_str().contains('@')).then(|| authority.host().to_owned())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_listeners_accept_only_loopback_names_and_their_own() {
        let hosts = hosts_for("127.0.0.2:80".parse().unwrap(), ["kctl.example".into()]).unwrap();
        assert_eq!(
            hosts,
            [
                "localhost",
                "127.0.0.1",
                "[::1]",
                "kctl.example",
                "127.0.0.2"
            ]
        );
        assert_eq!(hosts_for("[::1]:80".parse().unwrap(), []).unwrap().len(), 3);
        assert!(hosts_for("0.0.0.0:80".parse().unwrap(), []).is_none());
    }

    #[test]
    fn the_host_is_read_without_its_port() {
        for (given, host) in [
            ("localhost:7000", Some("localhost")),
            ("[::1]:7000", Some("[::1]")),
            ("127.0.0.1", Some("127.0.0.1")),
            ("localhost@evil.example", None),
            ("", None),
            ("a b", None),
        ] {
            let headers = HeaderMap::from_iter([(header::HOST, HeaderValue::from_static(given))]);
            assert_eq!(
                requested_host(&Uri::from_static("/"), &headers).as_deref(),
                host,
                "{given}"
            );
        }
    }
}
