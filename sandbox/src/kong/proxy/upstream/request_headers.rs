//! Builds the headers with which the simulated Kong forwards a request to its upstream.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};

use super::HOP_BY_HOP;
use crate::kong::exchange::Incoming;
use crate::kong::proxy::request::{LuaRequest, Overrides};
use crate::kong::router::RouteMatch;

/// Takes the client's headers, removes those of its connection, and adds those of Kong and the
/// plugins. `host` and `port` are the upstream's.
pub fn build(
    incoming: &Incoming,
    route_match: &RouteMatch,
    request: &LuaRequest,
    overrides: &Overrides,
    host: &str,
    port: &str,
) -> HeaderMap {
    let mut headers = request.request_headers();
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
    let client_host = headers.remove(header::HOST);
    // A plugin may have replaced the body. The HTTP client sets the right length.
    headers.remove(header::CONTENT_LENGTH);

    add_forwarding_headers(&mut headers, incoming, client_host.as_ref(), request);

    // `Host` names the service, unless the route preserves the client's value.
    let service_host = if port == "80" {
        host.to_owned()
    } else {
        format!("{host}:{port}")
    };
    if route_match.route["preserve_host"] == true
        && let Some(client_host) = client_host
    {
        headers.insert(header::HOST, client_host);
    } else if let Ok(service_host) = HeaderValue::from_str(&service_host) {
        headers.insert(header::HOST, service_host);
    }
    if let Some(upgrade) = incoming.parts.headers.get(header::UPGRADE) {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, upgrade.clone());
    } else {
        headers.insert(header::CONNECTION, HeaderValue::from_static("keep-alive"));
    }

    // The plugins' changes come last, so that they win.
    apply_overrides(&mut headers, overrides);
    headers
}

/// Adds the headers with which Kong tells the upstream about the original request.
fn add_forwarding_headers(
    headers: &mut HeaderMap,
    incoming: &Incoming,
    client_host: Option<&HeaderValue>,
    request: &LuaRequest,
) {
    let client_host = client_host
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    let forwarded = [
        ("x-forwarded-for", request.text("client_ip")),
        ("x-real-ip", request.text("client_ip")),
        ("x-forwarded-proto", request.text("scheme")),
        ("x-forwarded-host", client_host.to_owned()),
        ("x-forwarded-port", request.text("port")),
        ("x-forwarded-path", incoming.parts.uri.path().to_owned()),
        ("x-kong-request-id", request.id()),
    ];
    for (name, value) in forwarded {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            headers.insert(HeaderName::from_static(name), value);
        }
    }
}

fn apply_overrides(headers: &mut HeaderMap, overrides: &Overrides) {
    for name in &overrides.cleared {
        headers.remove(name.as_str());
    }
    for name in overrides.headers.keys() {
        headers.remove(name);
        for value in overrides.headers.get_all(name) {
            headers.append(name, value.clone());
        }
    }
}
