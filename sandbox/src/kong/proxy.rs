//! The stand-in's proxy. A request goes through these steps:
//!
//! 1. The router finds its route and service.
//! 2. The plugins' `rewrite` and `access` phases run. A plugin may answer here. Without a route,
//!    only `rewrite` runs.
//! 3. Otherwise the request goes to the upstream.
//! 4. The plugins' `header_filter`, `body_filter` and `log` phases run on the response.
//!
//! Log lines copy those of a real Kong, including its connection numbers (`*5`) and Lua positions.

mod request;
mod upstream;

use std::rc::Rc;

use axum::response::Response;
use http::header::{HeaderValue, VIA};
use serde_json::{Value, json};

use crate::kong::access_log::{self, LogVariables};
use crate::kong::exchange::{Incoming, NodeReply, json_response};
use crate::kong::lua::{CoroutineEnd, run_to_end};
use crate::kong::node::WorkerState;
use crate::kong::{log, version};

pub use request::LuaRequest;

/// Answers a request to the proxy.
pub(crate) async fn handle(worker: &Rc<WorkerState>, incoming: Incoming) -> NodeReply {
    let mut log_entry = LogVariables::begin(&incoming);
    let reply = answer(worker, incoming, &mut log_entry).await;
    log_entry.status = match &reply {
        NodeReply::Response(response) => response.status().as_u16(),
        // The client gets no status, but the log line needs one.
        NodeReply::Abort => 500,
    };
    access_log::write(&log_entry);
    reply
}

async fn answer(
    worker: &Rc<WorkerState>,
    incoming: Incoming,
    log_entry: &mut LogVariables,
) -> NodeReply {
    // Another worker may have received a new declarative configuration.
    worker.load_declarative_if_due();
    let route_match = worker.router().find(&incoming);
    // The plugins read the request from this Lua table, and leave their changes in it.
    let request = match LuaRequest::new(worker, &incoming, route_match.as_ref()) {
        Ok(request) => request,
        Err(error) => return internal_error(&error.to_string()),
    };

    log_entry.id = Some(request.id());
    warn_if_unsafe(worker, &request);
    if let Err(error) = run_request_phases(worker, &request).await {
        return internal_error(&error);
    }

    if request.was_ended_by_plugin() {
        let response = match request.plugin_response() {
            Some(response) => response,
            // The plugin has thrown instead of answering.
            None => answer_with_error(&request, 500, "An unexpected error occurred"),
        };
        return run_response_phases(worker, &request, response).await;
    }

    match upstream::send(incoming, route_match.as_ref(), &request).await {
        Ok((response, tunnel)) => {
            log_entry.upstream_status = Some(response.status().as_u16());
            request.store_response(&response);
            let reply = run_response_phases(worker, &request, response).await;
            // There is a tunnel if the upstream switches protocols, as for a websocket.
            if let Some(tunnel) = tunnel {
                tunnel.start(worker);
            }
            reply
        }
        Err(failure) => {
            let response = report_upstream_failure(&request, &failure, log_entry);
            run_response_phases(worker, &request, response).await
        }
    }
}

/// Logs why no upstream answered, and builds Kong's response for that.
fn report_upstream_failure(
    request: &LuaRequest,
    failure: &upstream::UpstreamError,
    log_entry: &mut LogVariables,
) -> Response {
    // 502 and 504 mean that the upstream failed. Other failures, such as a missing route, happen
    // before nginx connects.
    let was_upstream_tried = matches!(failure.status, 502 | 504);
    if was_upstream_tried {
        log_entry.upstream_status = Some(failure.status);
    }
    if let Some(message) = failure.log_message {
        log::write("error", &format!("*5 {message}{}", request.log_context()));
    }
    request.mark_upstream_failure();
    answer_with_error(request, failure.status, failure.message)
}

/// Builds Kong's own error response, and stores it where the later phases of plugins see it.
fn answer_with_error(request: &LuaRequest, status: u16, message: &str) -> Response {
    let response = error_response(status, message, &request.id());
    request.store_response(&response);
    response
}

/// Runs the `rewrite` and `access` phases of every plugin that applies to the request.
async fn run_request_phases(worker: &WorkerState, request: &LuaRequest) -> Result<(), String> {
    // Despite its name, the Lua function `access` runs both phases.
    let thread = worker
        .engine
        .coroutine("access")
        .map_err(|error| error.to_string())?;
    match run_to_end(&thread, request.table()).await {
        CoroutineEnd::Failed(error) => Err(error),
        CoroutineEnd::Finished(_) | CoroutineEnd::Exited => Ok(()),
    }
}

/// Runs `header_filter`, `body_filter` and `log`.
async fn run_response_phases(
    worker: &Rc<WorkerState>,
    request: &LuaRequest,
    response: Response,
) -> NodeReply {
    match worker
        .engine
        .call::<Option<String>>("header_filter", request.table())
    {
        Ok(None) => {}
        // A plugin threw. nginx then closes the connection without an answer.
        Ok(Some(error)) => {
            log_header_filter_error(request, &error);
            return NodeReply::Abort;
        }
        Err(error) => return internal_error(&error.to_string()),
    }

    // The body is buffered only if a plugin filters it; otherwise it streams.
    let needs_body = worker
        .engine
        .call::<bool>("needs_body", request.table())
        .unwrap_or_default();
    let (parts, body) = response.into_parts();
    let body = if needs_body {
        match axum::body::to_bytes(body, usize::MAX).await {
            Ok(bytes) => request.filter_body(worker, &bytes),
            Err(_) => return NodeReply::Abort,
        }
    } else {
        body
    };
    let mut response = request.final_response(parts, body, needs_body);
    if request.has_route()
        && let Ok(via) = HeaderValue::try_from(format!("1.1 kong/{}", version::simulated()))
    {
        response.headers_mut().entry(VIA).or_insert(via);
    }

    run_log_phase(worker, request);
    NodeReply::Response(response)
}

fn log_header_filter_error(request: &LuaRequest, error: &str) {
    log::write(
        "error",
        &format!(
            "*5 failed to run header_filter_by_lua*: {error} while reading response header \
             from upstream{}",
            request.log_context()
        ),
    );
}

/// Runs `log`, and counts the response if the plugin `prometheus` has given it labels.
fn run_log_phase(worker: &WorkerState, request: &LuaRequest) {
    if let Err(error) = worker.engine.call::<()>("log", request.table()) {
        log::write("error", &format!("[kong] init.lua:462 {error}"));
    }
    if let Some(labels) = request.metric_labels() {
        worker.shared.count_response(&labels);
    }
}

/// Logs an error and answers 500.
fn internal_error(error: &str) -> NodeReply {
    log::write(
        "error",
        &format!("*5 [kong] init.lua:406 {error}, client: 127.0.0.1, server: kong"),
    );
    NodeReply::Response(error_response(
        500,
        "An unexpected error occurred",
        &uuid::Uuid::new_v4().simple().to_string(),
    ))
}

/// Kong's own error body.
fn error_response(status: u16, message: &str, request_id: &str) -> Response {
    let body = format!(
        "{{\n  \"message\":{},\n  \"request_id\":\"{request_id}\"\n}}",
        json!(message)
    );
    // Start from an Admin API response, and exchange the headers that differ.
    let mut response = json_response(status, &Value::Null);
    *response.body_mut() = axum::body::Body::from(body);
    let headers = response.headers_mut();
    headers.remove("x-kong-admin-latency");
    headers.remove(http::header::ACCESS_CONTROL_ALLOW_ORIGIN);
    headers.insert("x-kong-response-latency", HeaderValue::from_static("1"));
    if let Ok(id) = HeaderValue::from_str(request_id) {
        headers.insert("x-kong-request-id", id);
    }
    response
}

/// Logs Kong's alert about a request to a worker whose initialisation failed.
fn warn_if_unsafe(worker: &WorkerState, request: &LuaRequest) {
    if let Some(error) = worker.init_error.borrow().as_ref() {
        log::write(
            "alert",
            &format!(
                "*5 [lua] init.lua:1165: rewrite(): unsafe request processing due to earlier \
                 initialization errors; this node must be restarted ({error}){}",
                request.log_context()
            ),
        );
    }
}
