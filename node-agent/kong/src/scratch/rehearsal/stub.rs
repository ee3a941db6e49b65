//! Stands for every upstream of a rehearsal. It records the request, and always answers the same.
//!
//! A *rehearsal* sends test requests through a new release in a temporary Kong.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use kctl_rehearsal::run::{Message, UpstreamRequest};
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio_util::task::AbortOnDropHandle;

/// A rehearsal keeps hundreds of bodies in memory.
pub const MAX_BODY_BYTES: usize = 64 << 10;
const ANSWER: &str = r#"{"message":"Hello from the upstream"}"#;

type Received = Arc<Mutex<Option<UpstreamRequest>>>;

pub struct Stub {
    received: Received,
    _server: AbortOnDropHandle<()>,
}

impl Stub {
    /// `socket` must be in a private directory, because every user who gets there may connect.
    #[expect(clippy::disallowed_methods, reason = "no other user can write there")]
    pub fn listen(socket: &Path) -> io::Result<Self> {
        let listener = UnixListener::bind(socket)?;
        // Kong's workers may run as another user.
        fs::set_permissions(socket, Permissions::from_mode(0o666))?;
        let received = Received::default();
        let server = tokio::spawn(serve(listener, Arc::clone(&received)));
        Ok(Self {
            received,
            _server: AbortOnDropHandle::new(server),
        })
    }

    /// The request that has arrived since the last call, without its address.
    pub fn take_request(&self) -> Option<UpstreamRequest> {
        self.received.lock().take()
    }
}

/// Serves one connection at a time, because a rehearsal sends one request at a time.
async fn serve(listener: UnixListener, received: Received) {
    while let Ok((stream, _)) = listener.accept().await {
        let service = service_fn(|request| answer(request, Arc::clone(&received)));
        let connection = http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);
        // Kong's answer to the client shows a broken request.
        let _broken = connection.await;
    }
}

async fn answer(
    request: Request<Incoming>,
    received: Received,
) -> Result<Response<String>, Infallible> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
    *received.lock() = Some(UpstreamRequest {
        // Only Kong knows which upstream it meant. The caller of `take_request` fills that in.
        address: String::new(),
        method: head.method.to_string(),
        path: head.uri.to_string(),
        message: Message {
            headers: list_headers(&head.headers),
            // A body that is too large or incomplete is recorded as empty.
            body: body.unwrap_or_default().to_bytes().into(),
        },
    });

    let mut response = Response::new(ANSWER.to_owned());
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    Ok(response)
}

pub fn list_headers(headers: &HeaderMap) -> Vec<(String, String)> {
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    headers
        .iter()
        .map(|(name, value)| (name.to_string(), text(value)))
        .collect()
}
