//! Forwards a request to its service, with the changes that plugins made and Kong's headers.
//!
//! This is part of the *stand-in*, kctl's imitation of Kong.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::StreamExt;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode};

use super::LuaRequest;
use crate::kong::exchange::Incoming;
use crate::kong::node::Node;
use crate::kong::router::RouteMatch;

/// The stand-in itself answers for a service with this host, so that a test of slow requests needs
/// no upstream. `?delay=N` answers after N seconds, and `?delay=forever` streams without end.
const DELAY_HOST: &str = "standin-delay";
const MAX_DELAY_SECS: f64 = 3600.0;

/// Kong's default for each timeout of a service.
const DEFAULT_TIMEOUT_MS: u64 = 60_000;

/// Headers that belong to one connection.
const HOP_BY_HOP: [&str; 7] = [
    "connection",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Why there is no answer from the upstream.
#[derive(Debug)]
pub struct UpstreamError {
    /// Status for the client.
    pub status: u16,
    /// Kong's message.
    pub message: &'static str,
    /// What nginx writes to its error log.
    pub log_message: Option<&'static str>,
}

const INVALID_RESPONSE: UpstreamError = UpstreamError {
    status: 502,
    message: "An invalid response was received from the upstream server",
    log_message: Some(
        "upstream prematurely closed connection while reading response header from upstream",
    ),
};
const TIMED_OUT: UpstreamError = UpstreamError {
    status: 504,
    message: "The upstream server is timing out",
    log_message: Some(
        "upstream timed out (110: Connection timed out) while reading response header from \
         upstream",
    ),
};
const UNRESOLVED: UpstreamError = UpstreamError {
    status: 503,
    message: "name resolution failed",
    log_message: Some("DNS resolution failed: dns server error: 3 name error"),
};
const NO_ROUTE: UpstreamError = UpstreamError {
    status: 404,
    message: "no Route matched with those values",
    log_message: None,
};
const NO_SERVICE: UpstreamError = UpstreamError {
    status: 503,
    message: "no Service found with those values",
    log_message: None,
};

/// Two upgraded connections that are to be joined once the client has its answer.
pub struct Tunnel {
    client: hyper::upgrade::OnUpgrade,
    upstream: reqwest::Upgraded,
}

impl Tunnel {
    /// Copies in both directions until one side closes.
    pub fn start(self, node: &Node) {
        node.tunnels.spawn_local(async move {
            let Ok(client) = self.client.await else {
                return;
            };
            let mut client = hyper_util::rt::TokioIo::new(client);
            let mut upstream = self.upstream;
            // A tunnel ends when either side disconnects.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut upstream).await;
        });
    }
}

thread_local! {
    /// A worker's clients, by the Unix socket that they connect to. A worker has one thread.
    static CLIENTS: RefCell<BTreeMap<Option<String>, reqwest::Client>> = RefCell::default();
}

/// The client for a Unix socket, or else for TCP.
fn client(unix_socket: Option<&str>) -> reqwest::Result<reqwest::Client> {
    let key = unix_socket.map(str::to_owned);
    if let Some(client) = CLIENTS.with_borrow(|clients| clients.get(&key).cloned()) {
        return Ok(client);
    }
    let mut builder = kctl_net::http::direct_client().redirect(reqwest::redirect::Policy::none());
    if let Some(path) = unix_socket {
        builder = builder.unix_socket(path);
    }
    let client = builder.build()?;
    CLIENTS.with_borrow_mut(|clients| clients.insert(key, client.clone()));
    Ok(client)
}

/// Sends the request and returns the upstream's response with a streaming body. If the upstream
/// switches protocols, also returns the tunnel.
pub async fn send(
    incoming: Incoming,
    route_match: Option<&RouteMatch>,
    request: &LuaRequest,
) -> Result<(Response, Option<Tunnel>), UpstreamError> {
    let route_match = route_match.ok_or(NO_ROUTE)?;
    let service = &route_match.service;
    if service.is_null() {
        return Err(NO_SERVICE);
    }

    // Plugins may have replaced any part of the request.
    let overrides = request.overrides();
    let override_or =
        |name: &str, fallback: String| overrides.values.get(name).cloned().unwrap_or(fallback);
    let host = override_or(
        "host",
        service["host"].as_str().unwrap_or_default().to_owned(),
    );
    let port = override_or("port", service["port"].as_u64().unwrap_or(80).to_string());
    let query = override_or("query", request.text("query"));
    // A plugin can direct the request to a Unix socket by setting the address to `unix:PATH`.
    let unix_socket = overrides
        .values
        .get("ip")
        .and_then(|ip| ip.strip_prefix("unix:"));
    if host == DELAY_HOST && unix_socket.is_none() {
        return Ok((respond_after_delay(&query).await, None));
    }

    let path = override_or("path", upstream_path(&incoming, route_match));
    let mut url = format!("http://{host}:{port}{path}");
    if !query.is_empty() {
        url.push('?');
        url.push_str(&query);
    }
    let method = override_or("method", incoming.parts.method.to_string());
    let method = Method::from_bytes(method.as_bytes()).unwrap_or(Method::GET);
    let body = overrides
        .values
        .get("body")
        .map_or(incoming.body.clone(), |body| Bytes::from(body.clone()));
    let headers = upstream_headers(&incoming, route_match, request, &overrides, &host, &port);

    let timeout =
        service_timeout(service, "connect_timeout").max(service_timeout(service, "read_timeout"));
    let sending = client(unix_socket)
        .map_err(|_| INVALID_RESPONSE)?
        .request(method, &url)
        .headers(headers)
        .body(body)
        .send();
    let answer = tokio::time::timeout(timeout, sending)
        .await
        .map_err(|_| TIMED_OUT)?;
    let answer = answer.map_err(|error| {
        if is_dns_failure(&error) {
            UNRESOLVED
        } else {
            INVALID_RESPONSE
        }
    })?;
    relay_response(answer, incoming, request).await
}

/// Turns the upstream's answer into the client's response. A protocol upgrade also yields a tunnel.
async fn relay_response(
    answer: reqwest::Response,
    mut incoming: Incoming,
    request: &LuaRequest,
) -> Result<(Response, Option<Tunnel>), UpstreamError> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = answer.status();
    for (name, value) in answer.headers() {
        if !HOP_BY_HOP.contains(&name.as_str()) {
            response.headers_mut().append(name, value.clone());
        }
    }
    // The stand-in measures no latency, and always reports 1 ms.
    response
        .headers_mut()
        .insert("x-kong-upstream-latency", HeaderValue::from_static("1"));
    response
        .headers_mut()
        .insert("x-kong-proxy-latency", HeaderValue::from_static("1"));
    if let Ok(id) = HeaderValue::from_str(&request.id()) {
        response.headers_mut().insert("x-kong-request-id", id);
    }

    if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
        for name in [header::UPGRADE, header::CONNECTION] {
            if let Some(value) = answer.headers().get(&name) {
                response.headers_mut().insert(name, value.clone());
            }
        }
        let upstream = answer.upgrade().await.map_err(|_| INVALID_RESPONSE)?;
        let client = incoming
            .parts
            .extensions
            .remove::<hyper::upgrade::OnUpgrade>()
            .ok_or(INVALID_RESPONSE)?;
        return Ok((response, Some(Tunnel { client, upstream })));
    }
    *response.body_mut() = Body::from_stream(answer.bytes_stream());
    Ok((response, None))
}

fn service_timeout(service: &serde_json::Value, field: &str) -> Duration {
    Duration::from_millis(service[field].as_u64().unwrap_or(DEFAULT_TIMEOUT_MS))
}

/// Whether the lookup of the host's name failed, which only the text of a cause reveals.
fn is_dns_failure(error: &reqwest::Error) -> bool {
    let mut source: Option<&dyn std::error::Error> = Some(error);
    while let Some(cause) = source {
        if cause.to_string().contains("dns error") || cause.to_string().contains("failed to lookup")
        {
            return true;
        }
        source = cause.source();
    }
    false
}

/// The service's path, then what the route did not strip.
fn upstream_path(incoming: &Incoming, route_match: &RouteMatch) -> String {
    let path = incoming.parts.uri.path();
    // `strip_path` is true if the route leaves it out.
    let strip = route_match.route["strip_path"] != false;
    let rest = if strip {
        path.strip_prefix(route_match.path_prefix.as_str())
            .unwrap_or(path)
    } else {
        path
    };
    let base = route_match.service["path"].as_str().unwrap_or("/");
    let joined = format!(
        "{}/{}",
        base.trim_end_matches('/'),
        rest.trim_start_matches('/')
    );
    if joined.starts_with('/') {
        joined
    } else {
        format!("/{joined}")
    }
}

/// The client's headers as the upstream gets them: without those of the connection, and with
/// Kong's.
fn upstream_headers(
    incoming: &Incoming,
    route_match: &RouteMatch,
    request: &LuaRequest,
    overrides: &super::request::Overrides,
    host: &str,
    port: &str,
) -> HeaderMap {
    let mut headers = request.request_headers();
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
    let client_host = headers.remove(header::HOST);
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
    for name in &overrides.cleared {
        headers.remove(name.as_str());
    }
    for name in overrides.headers.keys() {
        headers.remove(name);
        for value in overrides.headers.get_all(name) {
            headers.append(name, value.clone());
        }
    }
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
        if let Ok(value) = HeaderValue::from_str(&value) {
            headers.insert(HeaderName::from_static(name), value);
        }
    }
}

/// A body that sends one dot at once, and another every second.
fn endless_body() -> Body {
    fn dot() -> Result<Bytes, std::convert::Infallible> {
        Ok(Bytes::from_static(b"."))
    }
    let first = futures_util::stream::once(async { dot() });
    let later = futures_util::stream::repeat(()).then(|()| async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        dot()
    });
    Body::from_stream(first.chain(later))
}

/// Answers a request to [`DELAY_HOST`].
async fn respond_after_delay(query: &str) -> Response {
    let delay = query
        .split('&')
        .find_map(|pair| pair.strip_prefix("delay="))
        .unwrap_or("0");
    let body = if delay == "forever" {
        endless_body()
    } else {
        let seconds = delay
            .parse::<f64>()
            .unwrap_or_default()
            .clamp(0.0, MAX_DELAY_SECS);
        tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
        Body::from("slow done")
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=UTF-8"),
    );
    response
}
