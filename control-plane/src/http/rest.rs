//! The `GET` routes of `/api/v1`: messages of the gRPC API as JSON, from the view of this member.
//!
//! Lists are objects with one field, like the gRPC answers. Something that does not exist is a 404
//! with code and message.

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router, middleware};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    AuditRequest, ListNodesResponse, ListOperationsResponse, ListPluginsResponse,
};
use kctl_protocol::spelling::did_you_mean;
use serde::Deserialize;

use super::errors::{self, fault_response};
use super::rpc::Rejection;
use super::state::{Context, HandlerState};
use super::{lookup, openapi};

/// Most ended operations in a list; older ones can be read by id.
const MAX_ENDED_OPERATIONS: usize = 50;

type RestResult = Result<Response, Rejection>;

/// Limits an answer to one group. Required for a plugin that is installed in several groups.
#[derive(Debug, Deserialize)]
struct GroupQuery {
    group: Option<String>,
}

impl GroupQuery {
    fn includes(&self, group: &str) -> bool {
        self.group.as_deref().is_none_or(|g| g == group)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct AuditQuery {
    plugin: String,
    operation: String,
    since_ms: u64,
}

pub(super) fn routes() -> Router<Arc<HandlerState>> {
    Router::new()
        .route("/status", get(status))
        .route("/cluster", get(cluster))
        .route("/nodes", get(nodes))
        .route("/nodes/{id}", get(node))
        .route("/plugins", get(plugins))
        .route("/plugins/{name}", get(plugin))
        .route("/operations", get(operations))
        .route("/operations/{id}", get(operation))
        .route("/audit", get(audit))
        .route("/openapi.json", get(openapi::show))
        .route_layer(middleware::map_response(rejection_as_fault))
}

/// axum rejects an invalid path or query with plain text. This turns it into the usual JSON fault.
async fn rejection_as_fault(response: Response) -> Response {
    let is_json = response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind == "application/json");
    if is_json || response.status() != StatusCode::BAD_REQUEST {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), usize::MAX)
        .await
        .unwrap_or_default();
    let fault = Fault::new(Code::INVALID_REQUEST, String::from_utf8_lossy(&text))
        .hint(errors::OPENAPI_HINT);
    fault_response(StatusCode::BAD_REQUEST, &fault)
}

async fn status(State(shared): Context) -> Response {
    let view = shared.state.views.borrow().clone();
    Json(&*view).into_response()
}

async fn cluster(State(shared): Context) -> Response {
    let view = shared.state.views.borrow().clone();
    Json(view.cluster.clone().unwrap_or_default()).into_response()
}

async fn nodes(State(shared): Context, Query(query): Query<GroupQuery>) -> Response {
    let view = shared.state.views.borrow().clone();
    let nodes = view
        .nodes
        .iter()
        .filter(|n| query.includes(&n.group))
        .cloned()
        .collect();
    Json(ListNodesResponse { nodes }).into_response()
}

async fn node(State(shared): Context, Path(id): Path<String>) -> RestResult {
    let view = shared.state.views.borrow().clone();
    Ok(Json(lookup::node(&view, &id)?).into_response())
}

async fn plugins(State(shared): Context, Query(query): Query<GroupQuery>) -> Response {
    let view = shared.state.views.borrow().clone();
    let plugins = view
        .plugins
        .iter()
        .filter(|p| query.includes(&p.group))
        .cloned()
        .collect();
    Json(ListPluginsResponse { plugins }).into_response()
}

async fn plugin(
    State(shared): Context,
    Path(name): Path<String>,
    Query(query): Query<GroupQuery>,
) -> RestResult {
    let view = shared.state.views.borrow().clone();
    let mut found = view
        .plugins
        .iter()
        .filter(|p| p.name == name && query.includes(&p.group));
    match (found.next(), found.next()) {
        (Some(plugin), None) => Ok(Json(plugin).into_response()),
        (None, _) => {
            let similar = did_you_mean(&name, view.plugins.iter().map(|plugin| &plugin.name));
            let message = format!("{name} is not installed{similar}");
            Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message)
                .hint("kctl plugin list")
                .into())
        }
        (Some(one), Some(other)) => {
            let message = format!(
                "{name} is installed in group {} and in group {}",
                one.group, other.group
            );
            Err(Fault::new(Code::GROUP_AMBIGUOUS, message)
                .hint(format!("add ?group={}", one.group))
                .into())
        }
    }
}

async fn operations(State(shared): Context, Query(query): Query<GroupQuery>) -> Response {
    let view = shared.state.views.borrow().clone();
    let mut operations = view.operations.clone();
    // The view and the state are read at different moments: an operation that just ended may be in
    // both.
    let ended = shared
        .state
        .reads
        .ended_operations(MAX_ENDED_OPERATIONS, query.group.as_deref());
    operations.retain(|running| {
        query.includes(&running.group) && ended.iter().all(|o| o.id != running.id)
    });
    operations.extend(ended);
    Json(ListOperationsResponse { operations }).into_response()
}

/// Audit records that this member has. `?plugin=` and `?operation=` filter them, `?since_ms=`
/// limits their age.
async fn audit(State(shared): Context, Query(query): Query<AuditQuery>) -> Response {
    let request = AuditRequest {
        plugin: query.plugin,
        operation: query.operation,
        since_ms: query.since_ms,
    };
    Json(shared.state.reads.audit(&request)).into_response()
}

async fn operation(State(shared): Context, Path(id): Path<String>) -> RestResult {
    let view = shared.state.views.borrow().clone();
    Ok(Json(lookup::operation(&shared.state, &view, &id)?).into_response())
}
