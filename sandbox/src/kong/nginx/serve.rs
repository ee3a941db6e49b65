//! Serves HTTP on a worker's sockets.
//!
//! axum's handlers must be `Send`, but the [`WorkerState`] with its Lua VM is not. So a handler
//! only reads the request, and sends it as a [`Job`] to a local task that has that state.

use std::net::SocketAddr;
use std::rc::Rc;

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::response::{Html, IntoResponse as _, Response};
use http::StatusCode;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::binds::{BoundSocket, ServerKind};
use super::draining::{ClientPeer, DrainingListener};
use super::tls::ClientTransport;
use crate::kong::access_log::{self, LogVariables};
use crate::kong::exchange::{Incoming, NodeReply};
use crate::kong::node::WorkerState;
use crate::kong::{api, proxy};

/// Largest request body the stand-in reads; it keeps bodies in memory.
const MAX_BODY: usize = 64 << 20;
const NO_CERTIFICATE_PAGE: &str =
    "<html><head><title>400 No required SSL certificate was sent</title></head></html>";

/// A request on its way to the local task.
#[derive(Debug)]
struct Job {
    server: ServerKind,
    incoming: Incoming,
    reply: oneshot::Sender<NodeReply>,
}

#[derive(Debug, Clone)]
struct ListenerContext {
    server: ServerKind,
    local: SocketAddr,
    jobs: mpsc::UnboundedSender<Job>,
}

/// Starts answering on all sockets. The future ends when `draining` was set and the last request is
/// over.
pub fn start(
    worker: &Rc<WorkerState>,
    listeners: &[BoundSocket],
    draining: &watch::Receiver<bool>,
) -> std::io::Result<impl Future<Output = ()> + use<>> {
    // Unbounded on purpose: every job holds a connection, and those are bounded by the process's
    // descriptors.
    let (jobs, mut inbox) = mpsc::unbounded_channel::<Job>();
    let mut servers = JoinSet::new();
    for bound in listeners {
        let listener = bound.socket.acceptor()?;
        let context = ListenerContext {
            server: bound.server,
            local: listener.local_addr()?,
            jobs: jobs.clone(),
        };
        let app = Router::new().fallback(handle_request).with_state(context);
        let listener = DrainingListener::new(listener, bound.tls.clone(), draining.clone());
        let closing = listener.closing();
        servers.spawn(async move {
            let service = app.into_make_service_with_connect_info::<ClientPeer>();
            axum::serve(listener, service)
                .with_graceful_shutdown(closing)
                .await
        });
    }
    // Only the servers keep senders, so the loop below ends with the last of them.
    drop(jobs);

    let worker = Rc::clone(worker);
    tokio::task::spawn_local(async move {
        while let Some(job) = inbox.recv().await {
            tokio::task::spawn_local(run_job(Rc::clone(&worker), job));
        }
    });
    Ok(async move { while servers.join_next().await.is_some() {} })
}

async fn run_job(worker: Rc<WorkerState>, job: Job) {
    // `/status` shows these counts.
    worker.shared.begin_request();
    let answer = match job.server {
        ServerKind::Admin => {
            let mut log_entry = LogVariables::begin(&job.incoming);
            let is_write = !job.incoming.parts.method.is_safe();
            let response = api::serve_admin(&worker, job.incoming).await;
            log_entry.status = response.status().as_u16();
            // Agents and tests read this log only for writes, so the stand-in logs no reads.
            if is_write {
                access_log::write_for_admin_api(worker.conf(), &log_entry);
            }
            NodeReply::Response(response)
        }
        ServerKind::Status => NodeReply::Response(api::serve_status(&worker, job.incoming)),
        ServerKind::Proxy => proxy::handle(&worker, job.incoming).await,
        ServerKind::Cluster => NodeReply::Response(api::serve_cluster(&worker, &job.incoming)),
    };
    worker.shared.end_request();
    // The client may have gone.
    let _ = job.reply.send(answer);
}

/// Reads a request, passes it to the local task, and waits for the reply.
async fn handle_request(
    State(context): State<ListenerContext>,
    ConnectInfo(ClientPeer(peer, transport)): ConnectInfo<ClientPeer>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    let Ok(body) = axum::body::to_bytes(body, MAX_BODY).await else {
        return empty_response(StatusCode::PAYLOAD_TOO_LARGE);
    };
    let scheme = match transport {
        ClientTransport::Plain => "http",
        ClientTransport::Tls => "https",
        ClientTransport::Uncertified => {
            return (StatusCode::BAD_REQUEST, Html(NO_CERTIFICATE_PAGE)).into_response();
        }
    };

    let (reply, answer) = oneshot::channel();
    let incoming = Incoming {
        parts,
        body,
        peer,
        local: context.local,
        scheme,
    };
    let job = Job {
        server: context.server,
        incoming,
        reply,
    };
    if context.jobs.send(job).is_err() {
        return empty_response(StatusCode::INTERNAL_SERVER_ERROR);
    }
    match answer.await {
        Ok(NodeReply::Response(response)) => response,
        // Unwinding the connection's task is the one way to close it without an answer.
        Ok(NodeReply::Abort) => std::panic::resume_unwind(Box::new("connection closed")),
        Err(_) => empty_response(StatusCode::INTERNAL_SERVER_ERROR),
    }
}

fn empty_response(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
