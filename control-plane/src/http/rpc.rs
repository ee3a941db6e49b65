//! `POST /api/v1/SERVICE/METHOD`: every method of `kctl.v1`, transcoded from and to JSON by its
//! descriptor.
//!
//! The call goes to this member's gRPC services in the same process. So the same access rules
//! apply as over gRPC, and a follower forwards the call to the leader.

mod codec;
pub(super) mod json;
pub(super) mod method;
mod request;
mod response;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use kctl_net::network::MAX_MESSAGE;
use kctl_protocol::audit::CLIENT_METADATA_KEY;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use prost_reflect::DynamicMessage;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Status};

use self::codec::DynamicCodec;
use self::method::RpcMethod;
use super::errors::{fault_response, http_status, no_such_method};
use super::state::{Context, HandlerState, HttpState};
use crate::access::{ConnectionPeer, MAX_ANONYMOUS_MESSAGE, Permit, Privilege};

/// Largest body: the largest archive in Base64.
const MAX_BODY: usize = 48 << 20;
/// The header of an answer with the `request_id` that this member chose for the caller.
pub(super) const REQUEST_ID: &str = "kctl-request-id";

pub(super) fn routes() -> Router<Arc<HandlerState>> {
    let mut router = Router::new();
    for method in method::all() {
        let path = method.path();
        let handler = move |State(shared): Context, request: Request| {
            let method = method.clone();
            async move { transcode(&shared.state, &method, request).await }
        };
        router = router.route(&path, post(handler).fallback(no_such_method));
    }
    router
}

async fn transcode(
    state: &HttpState,
    method: &RpcMethod,
    request: Request,
) -> Result<Response, Rejection> {
    reject_browsers(request.headers())?;
    let credentials = Credentials::from_request(&request);

    // The gRPC service authorizes the call again. This early check keeps an unauthorized caller
    // from making the member read a large body.
    let (limit, permit) = admit(state, method, &credentials).await?;
    let mut messages = request::read(method, request, limit).await?;
    // The gRPC service takes its own permit, and the request must not count twice.
    drop(permit);

    let request_id = messages
        .first_mut()
        .and_then(|message| request::fill_request_id(method, message));
    let mut response = call_grpc(state, method, credentials, messages)
        .await
        .into_response();
    if let Some(id) = request_id.and_then(|id| HeaderValue::try_from(id).ok()) {
        response.headers_mut().insert(REQUEST_ID, id);
    }
    Ok(response)
}

/// Browsers send `Origin` with every POST, and a page cannot suppress it. Without this check, any
/// site could change a cluster that needs no credentials. An origin that equals `Host` proves
/// nothing, because of DNS rebinding.
fn reject_browsers(headers: &HeaderMap) -> Result<(), Fault> {
    if !headers.contains_key(header::ORIGIN) {
        return Ok(());
    }
    Err(Fault::new(
        Code::NOT_ALLOWED,
        "web pages may not call this method, and the request has an Origin header",
    )
    .hint("call it from a program, without that header"))
}

/// All that the gRPC services learn about the caller.
struct Credentials {
    headers: HeaderMap,
    peer: Option<ConnectionPeer>,
}

impl Credentials {
    fn from_request(request: &Request) -> Self {
        let names = [
            header::AUTHORIZATION,
            HeaderName::from_static(CLIENT_METADATA_KEY),
        ]
        .into_iter();
        let headers =
            names.filter_map(|name| Some((name.clone(), request.headers().get(name)?.clone())));
        Self {
            headers: headers.collect(),
            peer: request.extensions().get().cloned(),
        }
    }
}

/// Authorizes the caller. Returns the limit for its body, and a permit that counts the request as
/// running until it is dropped.
async fn admit(
    state: &HttpState,
    method: &RpcMethod,
    credentials: &Credentials,
) -> Result<(usize, Option<Permit>), Fault> {
    let Some(authorizer) = &state.authorizer else {
        return Ok((MAX_BODY, None));
    };
    let session_token = None;
    let (caller, permit) = authorizer
        .admit(
            method.rule,
            credentials.peer.as_ref(),
            &credentials.headers,
            session_token,
        )
        .await?;
    let limit = if caller.privilege == Privilege::Anonymous {
        MAX_ANONYMOUS_MESSAGE
    } else {
        MAX_BODY
    };
    Ok((limit, permit))
}

async fn call_grpc(
    state: &HttpState,
    method: &RpcMethod,
    credentials: Credentials,
    messages: Vec<DynamicMessage>,
) -> Result<Response, Rejection> {
    let mut extensions = Extensions::new();
    if let Some(peer) = credentials.peer {
        extensions.insert(peer);
    }
    let metadata = MetadataMap::from_headers(credentials.headers);
    let request = tonic::Request::from_parts(metadata, extensions, tokio_stream::iter(messages));
    let path = format!("/{}", method.rule.endpoint)
        .parse()
        .map_err(|_| Status::internal("invalid method name"))?;

    // The local services need no wait for `ready()`. `streaming` fits every method, because gRPC
    // sends a single message as a stream of one.
    let mut client =
        tonic::client::Grpc::new(state.grpc.clone()).max_decoding_message_size(MAX_MESSAGE);
    let responses = client
        .streaming(request, path, DynamicCodec(method.descriptor.output()))
        .await?;
    response::write(method, responses.into_inner()).await
}

/// A fault with its HTTP status.
pub(super) struct Rejection(StatusCode, Fault);

impl From<Fault> for Rejection {
    fn from(fault: Fault) -> Self {
        Self(http_status(fault.code.class().into()), fault)
    }
}

impl From<Status> for Rejection {
    fn from(status: Status) -> Self {
        match status.code() {
            // The answer to a message above a limit, from tonic or from `request_limits`.
            tonic::Code::OutOfRange => request::too_large(status.message()),
            code => {
                let (fault, _leader_url) = Fault::from_status(&status);
                Self(http_status(code), fault)
            }
        }
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        fault_response(self.0, &self.1)
    }
}
