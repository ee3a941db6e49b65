//! The HTTP side of a member: the dashboard, its event stream, REST, health and metrics.
//!
//! Every answer comes from the newest [`StatusView`] in [`HttpState::views`]. The leader makes it
//! and the other members follow it, so every member shows the same. The buttons of the dashboard
//! call the gRPC API, like kctl.

mod artifacts;
mod assets;
mod cookie;
mod events;
mod exposition;
mod guard;
mod listener;
mod lookup;
mod openapi;
mod page;
mod rest;
mod rpc;
mod session;
mod viewer;

use std::fmt;
use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router, middleware};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{
    AuditRequest, AuditResponse, OperationView, RevisionView, StatusView,
};
use kctl_storage::artifacts::CachedArtifact;
use kctl_storage::vault::Vault;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::access::{Authorizer, Caller};
use crate::metrics::Counters;

pub use guard::hosts_for;
pub use listener::serve;

/// Largest body of a request: a form with a token and a reason.
const MAX_FORM_BYTES: usize = 16 << 10;

/// Whether this member can answer reads. The fault says what is missing; `/readyz` returns it.
pub type Readiness = Result<(), Fault>;

/// Metrics of this member that are not part of the view.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gauges {
    pub term: u64,
    /// Whether this member leads.
    pub is_leader: bool,
    pub applied_index: u64,
}

/// What a member knows besides the view.
#[tonic::async_trait]
pub trait MemberReads: Send + Sync {
    fn readiness(&self) -> Readiness;

    fn gauges(&self) -> Gauges;

    /// At most `limit` ended operations of a group (`None`: all groups), newest first.
    fn ended_operations(&self, limit: usize, group: Option<&str>) -> Vec<OperationView>;

    /// The newest operations, running or ended, of a node (`None`: all). Their steps name no other
    /// node.
    fn operation_outlines(&self, limit: usize, node: Option<&str>) -> Vec<OperationView>;

    /// An operation, running or ended.
    fn operation(&self, id: &str) -> Option<OperationView>;

    /// The revisions of a plugin in a group (`None`: all groups), oldest first.
    fn history(&self, group: Option<&str>, plugin: &str) -> Vec<RevisionView>;

    fn audit(&self, request: &AuditRequest) -> AuditResponse;

    /// Reads the artifact of a release for `caller`. Fails if `caller` is `None`.
    async fn artifact(
        &self,
        digest: Digest,
        caller: Option<Caller>,
    ) -> Result<CachedArtifact, Fault>;
}

/// Everything the router needs.
#[derive(Clone)]
pub struct HttpState {
    pub views: watch::Receiver<Arc<StatusView>>,
    /// The gRPC services of this member, behind their access table. A follower forwards calls to
    /// the leader.
    pub grpc: Routes,
    /// Id of the member that answers.
    pub member: u64,
    pub version: &'static str,
    pub reads: Arc<dyn MemberReads>,
    pub counters: Counters,
    /// Absent: requests need no credentials.
    pub authorizer: Option<Authorizer>,
    /// Encrypts the cookies of the dashboard. Absent: there are no sessions.
    pub vault: Option<Vault>,
    /// Host names (without port) that requests may use; `None` accepts all. See [`hosts_for`].
    pub allowed_hosts: Option<Vec<String>>,
    /// Ends the event streams, which would otherwise block a graceful shutdown.
    pub shutdown: CancellationToken,
}

impl fmt::Debug for HttpState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpState")
            .field("member", &self.member)
            .finish_non_exhaustive()
    }
}

/// State shared by all handlers.
struct HandlerState {
    state: HttpState,
    assets: assets::Assets,
    sessions: Option<cookie::Sessions>,
    /// One permit for each event stream that may still be opened.
    streams: Arc<Semaphore>,
}

/// The extractor with which a handler gets the shared state.
type Context = State<Arc<HandlerState>>;

/// All routes of a member.
pub fn router(state: HttpState) -> Router {
    let shared = Arc::new(HandlerState {
        sessions: state.vault.clone().map(cookie::Sessions::new),
        state,
        assets: assets::Assets::new(),
        streams: Arc::new(Semaphore::new(events::MAX_STREAMS)),
    });
    Router::new()
        .merge(page::routes())
        .route("/login", get(session::show_login).post(session::login))
        .route("/logout", post(session::logout))
        .route("/events", get(events::stream))
        .route("/assets/{name}", get(assets::serve))
        .route("/artifacts/{digest}", get(artifacts::serve))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/metrics", get(exposition::show))
        .nest("/api/v1", rest::routes())
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(middleware::from_fn_with_state(
            shared.clone(),
            session::admit,
        ))
        // Merged after the session layer, so that these routes accept no cookie. The access rules
        // of their gRPC methods apply instead.
        .merge(rpc::routes())
        .layer(middleware::from_fn_with_state(
            shared.clone(),
            guard::check_host,
        ))
        .layer(middleware::map_response(guard::add_security_headers))
        .with_state(shared)
}

async fn healthz() -> Response {
    Json(serde_json::json!({ "status": "alive" })).into_response()
}

async fn readyz(State(shared): Context) -> Response {
    match shared.state.reads.readiness() {
        Ok(()) => Json(serde_json::json!({ "status": "ready" })).into_response(),
        Err(fault) => fault_response(StatusCode::SERVICE_UNAVAILABLE, &fault),
    }
}

async fn no_such_path() -> Response {
    let fault =
        Fault::new(Code::NOT_FOUND, "this path does not exist").hint("GET / or GET /api/v1/status");
    fault_response(StatusCode::NOT_FOUND, &fault)
}

async fn no_such_method() -> Response {
    let fault = Fault::new(
        Code::METHOD_NOT_ALLOWED,
        "this path does not support the method",
    )
    .hint("GET /api/v1/openapi.json lists the paths and their methods");
    fault_response(StatusCode::METHOD_NOT_ALLOWED, &fault)
}

/// Responds with the fault as JSON: `{"code","message","hint"}`.
fn fault_response(status: StatusCode, fault: &Fault) -> Response {
    let challenge =
        (status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
    (status, challenge, Json(fault)).into_response()
}
