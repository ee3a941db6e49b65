//! Forwards a request to its service, with the changes that plugins made and Kong's headers.
//!
//! This is part of the stand-in, kctl's imitation of Kong.

mod delay;
mod request_headers;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use http::header::{self, HeaderValue};
use http::{Method, StatusCode};

use super::LuaRequest;
use crate::kong::exchange::Incoming;
use crate::kong::node::WorkerState;
use crate::kong::router::RouteMatch;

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
    pub fn start(self, worker: &WorkerState) {
        worker.tunnels.spawn_local(async move {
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
    /// A worker's clients, by the Unix socket that they connect to. The key `None` is for TCP.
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
pub(crate) async fn send(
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
    let host = overrides.value_or(
        "host",
        service["host"].as_str().unwrap_or_default().to_owned(),
    );
    let port = overrides.value_or("port", service["port"].as_u64().unwrap_or(80).to_string());
    let query = overrides.value_or("query", request.text("query"));
    let unix_socket = overrides.unix_socket();
    // Tests of slow requests use a special host, for which the stand-in answers itself.
    if host == delay::HOST && unix_socket.is_none() {
        return Ok((delay::respond(&query).await, None));
    }

    let path = overrides.value_or("path", upstream_path(&incoming, route_match));
    // The stand-in always uses plain HTTP, whatever the service's protocol.
    let mut url = format!("http://{host}:{port}{path}");
    if !query.is_empty() {
        url.push('?');
        url.push_str(&query);
    }
    let method = overrides.value_or("method", incoming.parts.method.to_string());
    let method = Method::from_bytes(method.as_bytes()).unwrap_or(Method::GET);
    let body = overrides
        .values
        .get("body")
        .map_or(incoming.body.clone(), |body| Bytes::from(body.clone()));
    let headers = request_headers::build(&incoming, route_match, request, &overrides, &host, &port);

    let client = client(unix_socket).map_err(|_| INVALID_RESPONSE)?;
    let outgoing = client.request(method, &url).headers(headers).body(body);
    let answer = send_with_timeout(outgoing, service).await?;
    relay_response(answer, incoming, request).await
}

/// Waits for the head of the response. One limit covers both connecting and reading.
async fn send_with_timeout(
    outgoing: reqwest::RequestBuilder,
    service: &serde_json::Value,
) -> Result<reqwest::Response, UpstreamError> {
    let timeout =
        service_timeout(service, "connect_timeout").max(service_timeout(service, "read_timeout"));
    let answer = tokio::time::timeout(timeout, outgoing.send())
        .await
        .map_err(|_| TIMED_OUT)?;
    answer.map_err(|error| {
        if is_dns_failure(&error) {
            UNRESOLVED
        } else {
            INVALID_RESPONSE
        }
    })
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
        // These were left out above as hop-by-hop headers, but the client needs them to switch.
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

/// Joins the service's path and the request's. With `strip_path`, a route `/api` and a service
/// path `/v1`, the request `/api/users` goes to `/v1/users`.
fn upstream_path(incoming: &Incoming, route_match: &RouteMatch) -> String {
    let path = incoming.parts.uri.path();
    // `strip_path` defaults to true.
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
    // The slash is missing only if the service's path lacks it.
    if joined.starts_with('/') {
        joined
    } else {
        format!("/{joined}")
    }
}
