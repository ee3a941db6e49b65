//! A server that stands for every upstream of a rehearsal, or for every service that plugins call.
//! It records the request, and gives the reply that the plan has chosen.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use kctl_rehearsal::run::{Message, UpstreamRequest};
use kctl_rehearsal::stubs::StubReply;
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

/// A rehearsal keeps hundreds of bodies in memory.
const MAX_BODY_BYTES: usize = 64 << 10;
/// A plugin that waits for more than the reply gets a closed connection, and so does not hang.
const SERVICE_CONNECTION_LIMIT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StubRole {
    Upstream,
    Service,
}

#[derive(Default)]
struct State {
    reply: StubReply,
    received: Option<UpstreamRequest>,
}

type SharedState = Arc<Mutex<State>>;

pub struct Stub {
    state: SharedState,
    _server: AbortOnDropHandle<()>,
}

impl Stub {
    /// `socket` must be in a private directory, because every user who gets there may connect.
    #[expect(clippy::disallowed_methods, reason = "no other user can write there")]
    pub fn listen(socket: &Path, role: StubRole) -> io::Result<Self> {
        let listener = UnixListener::bind(socket)?;
        // Kong's workers may run as another user.
        fs::set_permissions(socket, Permissions::from_mode(0o666))?;
        let state = SharedState::default();
        let server = tokio::spawn(serve(listener, role, Arc::clone(&state)));
        Ok(Self {
            state,
            _server: AbortOnDropHandle::new(server),
        })
    }

    pub fn set_reply(&self, reply: &StubReply) {
        self.state.lock().reply.clone_from(reply);
    }

    /// The request that has arrived since the last call, without its address.
    pub fn take_request(&self) -> Option<UpstreamRequest> {
        self.state.lock().received.take()
    }
}

async fn serve(listener: UnixListener, role: StubRole, state: SharedState) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        // Free the tasks of closed connections.
        while connections.try_join_next().is_some() {}
        connections.spawn(serve_connection(stream, role, Arc::clone(&state)));
    }
}

async fn serve_connection(stream: UnixStream, role: StubRole, state: SharedState) {
    let service = service_fn(move |request| answer(request, Arc::clone(&state)));
    // Kong speaks HTTP/2 to a service for gRPC.
    let mut server = auto::Builder::new(TokioExecutor::new());
    // A plugin may send several requests on its connection.
    server.http1().keep_alive(role == StubRole::Service);
    let connection = server.serve_connection(TokioIo::new(stream), service);
    // Errors are ignored here, because they show in Kong's answer to the client.
    match role {
        StubRole::Upstream => {
            let _broken = connection.await;
        }
        StubRole::Service => {
            let _broken = tokio::time::timeout(SERVICE_CONNECTION_LIMIT, connection).await;
        }
    }
}

async fn answer(
    request: Request<Incoming>,
    state: SharedState,
) -> Result<Response<String>, Infallible> {
    let (head, body) = request.into_parts();
    let body = drain(body).await;
    let mut state = state.lock();
    state.received = Some(UpstreamRequest {
        // Only Kong knows which upstream it meant. The caller of `take_request` fills that in.
        address: String::new(),
        method: head.method.to_string(),
        path: head
            .uri
            .path_and_query()
            .map(ToString::to_string)
            .unwrap_or_default(),
        message: Message {
            headers: list_headers(&head.headers),
            body,
        },
    });
    Ok(build_response(&state.reply))
}

/// Reads the whole body, because Kong may fail on an earlier answer. Returns its beginning.
async fn drain(mut body: Incoming) -> Vec<u8> {
    let mut kept = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        if let Some(chunk) = frame.data_ref() {
            append_bounded(&mut kept, chunk);
        }
    }
    kept
}

fn build_response(reply: &StubReply) -> Response<String> {
    let mut response = Response::new(reply.body.clone());
    *response.status_mut() = StatusCode::from_u16(reply.status).unwrap_or_default();
    for (name, value) in &reply.headers {
        // Names and values may come from a plugin's code, and so be invalid.
        if let Ok(name) = HeaderName::from_bytes(name.as_bytes())
            && let Ok(value) = HeaderValue::from_bytes(value.as_bytes())
        {
            response.headers_mut().append(name, value);
        }
    }
    response
}

pub fn append_bounded(body: &mut Vec<u8>, chunk: &[u8]) {
    let room = MAX_BODY_BYTES - body.len();
    body.extend_from_slice(&chunk[..chunk.len().min(room)]);
}

pub fn list_headers(headers: &HeaderMap) -> Vec<(String, String)> {
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    headers
        .iter()
        .map(|(name, value)| (name.to_string(), text(value)))
        .collect()
}
