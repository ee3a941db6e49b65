//! Serves HTTP on the connections of an `Acceptor`. `axum::serve` has no limits for the head of a
//! request.

use std::pin::pin;
use std::time::Duration;

use axum::Router;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::codegen::Service as _;

use crate::access::{AcceptedConnection, Acceptor};

/// Largest head of a request, as in nginx. Every connection without credentials can occupy this
/// much.
const MAX_HEAD_BYTES: usize = 32 << 10;
/// Time limit for the head of the next request. It is longer than load balancers keep an idle
/// connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// Runs until `shutdown`, and then finishes the requests that have begun.
pub async fn serve(router: Router, mut acceptor: Acceptor, shutdown: CancellationToken) {
    let connections = TaskTracker::new();
    while let Some(socket) = shutdown.run_until_cancelled(acceptor.next()).await {
        connections.spawn(serve_connection(router.clone(), socket, shutdown.clone()));
    }
    drop(acceptor);
    connections.close();
    connections.wait().await;
}

async fn serve_connection(router: Router, socket: AcceptedConnection, shutdown: CancellationToken) {
    let peer = socket.peer.clone();
    let service = service_fn(move |mut request: http::Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        router.clone().call(request)
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(socket), service));
    // An error concerns only this client, which has got its status or is gone.
    if shutdown
        .run_until_cancelled(connection.as_mut())
        .await
        .is_none()
    {
        connection.as_mut().graceful_shutdown();
        let _gone = connection.await;
    }
}
