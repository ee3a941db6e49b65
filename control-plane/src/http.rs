//! The HTTP side of a member: the dashboard, its event stream, REST, health and metrics.
//!
//! Every answer comes from the newest [`StatusView`] in [`HttpState::views`]. The leader makes it
//! and the other members follow it, so every member shows the same. The buttons of the dashboard
//! call the gRPC API, like kctl.

mod artifacts;
mod assets;
mod cookie;
mod errors;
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
mod sse;
pub mod state;
mod viewer;

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router, middleware};
use tokio::sync::Semaphore;

use errors::{fault_response, no_such_method, no_such_path};
use state::{Context, HandlerState, HttpState};

pub use guard::hosts_for;
pub use listener::serve;
pub(crate) use rpc::method::find_input;

/// Largest body of a request: a form with a token and a reason.
const MAX_FORM_BYTES: usize = 16 << 10;

/// All routes of a member.
pub fn router(state: HttpState) -> Router {
    let shared = Arc::new(HandlerState {
        sessions: state.vault.clone().map(cookie::Sessions::new),
        state,
        assets: assets::Assets::new(),
        streams: Arc::new(Semaphore::new(sse::MAX_STREAMS)),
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
