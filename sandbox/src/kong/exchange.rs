//! A request and its reply, as the proxy and the APIs see them.

use std::net::SocketAddr;

use axum::body::{Body, Bytes};
use axum::response::Response;
use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use serde_json::Value;

use crate::kong::version;

/// One request as a node handles it.
#[derive(Debug)]
pub struct Incoming {
    /// Method, target, headers, and the extensions that carry a protocol upgrade.
    pub parts: Parts,
    /// The whole body.
    pub body: Bytes,
    /// The client.
    pub peer: SocketAddr,
    /// The address it came to.
    pub local: SocketAddr,
    /// `http` or `https`.
    pub scheme: &'static str,
}

impl Incoming {
    /// The `Host` header, with its port; empty if absent.
    pub fn host(&self) -> &str {
        let host = self.parts.headers.get(http::header::HOST);
        host.and_then(|host| host.to_str().ok()).unwrap_or_default()
    }

    pub fn host_without_port(&self) -> &str {
        let host = self.host();
        host.rsplit_once(':').map_or(host, |(name, _)| name)
    }

    /// The content type from the client; empty if absent.
    pub fn content_type(&self) -> &str {
        let kind = self.parts.headers.get(http::header::CONTENT_TYPE);
        kind.and_then(|kind| kind.to_str().ok()).unwrap_or_default()
    }
}

/// A node's reply to a request.
#[derive(Debug)]
pub enum NodeReply {
    /// An answer.
    Response(Response),
    /// Close the connection without an answer.
    Abort,
}

/// A JSON response with the headers of Kong's Admin API. The latency in them is always 1 ms.
pub fn json_response(status: u16, body: &Value) -> Response {
    let is_bodiless = matches!(status, 204 | 304);
    let mut response = Response::new(if is_bodiless {
        Body::empty()
    } else {
        Body::from(body.to_string())
    });
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    if !is_bodiless {
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json; charset=utf-8"),
        );
    }
    if let Ok(server) = HeaderValue::try_from(format!("kong/{}", version::simulated())) {
        headers.insert(header::SERVER, server);
    }
    headers.insert("x-kong-admin-latency", HeaderValue::from_static("1"));
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_ORIGIN,
        HeaderValue::from_static("*"),
    );
    response
}
