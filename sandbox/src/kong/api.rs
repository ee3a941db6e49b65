//! The stand-in's Admin API and Status API: dispatches each request to its handler, and turns the
//! handler's answer into a response with Kong's headers.
//!
//! Log lines copy those of a real Kong, including its connection numbers (`*2`) and Lua positions.

mod body;
mod config;
mod crud;
mod metrics;
mod plugin_routes;
mod root;
mod schemas;
mod workspaces;

use std::rc::Rc;

use axum::body::Body;
use axum::response::Response;
use http::{HeaderValue, Method, StatusCode, header};
use serde_json::{Value, json};

use crate::kong::db::ApiError;
use crate::kong::exchange::{Incoming, json_response};
use crate::kong::node::{AdminRoutes, WorkerState};
use crate::kong::{directives, encoding, enterprise, hybrid, log, version};

/// A status and a JSON body. The body is ignored for 204 and 304.
type Answer = Result<(u16, Value), ApiError>;

/// The answer of the Admin API after a plugin's `api.lua` has thrown: nginx's own page.
const BROKEN_PAGE: &str = "<html>\n<head><title>500 Internal Server Error</title></head>\n<body>\n\
    <center><h1>500 Internal Server Error</h1></center>\n</body>\n</html>\n";

/// Lua's error for each request after the one at which a plugin's `api.lua` threw.
const REPEATED_LOAD_ERROR: &str = "/usr/local/openresty/lualib/resty/core/base.lua:80: \
    loop or previous error loading module 'kong.api'";

/// Answers a request to the Admin API.
pub(crate) async fn serve_admin(worker: &Rc<WorkerState>, request: Incoming) -> Response {
    let conf = worker.conf();
    // An injected nginx directive may require a header.
    if !directives::is_request_allowed(conf, "admin", &request.parts.headers) {
        return respond(Ok((403, Value::Null)));
    }

    // Another worker may have received a new declarative configuration.
    worker.load_declarative_if_due();
    warn_if_unsafe(worker, &request);
    load_plugin_routes(worker, &request);
    if worker.admin_routes.get() == AdminRoutes::Broken {
        return broken_page();
    }
    if let Err(error) = enterprise::check_token(conf, &request.parts.headers) {
        return respond(Err(error));
    }
    let path = request.parts.uri.path();
    if let Some(response) = try_metrics(worker, &request) {
        return response;
    }
    let segments: Vec<&str> = path
        .split('/')
        .filter(|segment| !segment.is_empty())
        .collect();
    if let Some(answer) = route(worker, &request, &segments) {
        return respond(answer);
    }
    plugin_routes::call(worker, &request)
        .await
        .unwrap_or_else(|| respond(Err(ApiError::not_found())))
}

fn broken_page() -> Response {
    let mut response = Response::new(Body::from(BROKEN_PAGE));
    *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/html; charset=UTF-8"),
    );
    response
}

/// Loads the plugins' `api.lua` at a worker's first request. If one throws, the worker's Admin API
/// stays broken, and each later request logs that.
fn load_plugin_routes(worker: &WorkerState, request: &Incoming) {
    match worker.admin_routes.get() {
        AdminRoutes::Loaded => {}
        AdminRoutes::Unloaded => match worker.engine.call::<()>("load_api", ()) {
            Ok(()) => worker.admin_routes.set(AdminRoutes::Loaded),
            Err(error) => {
                worker.admin_routes.set(AdminRoutes::Broken);
                log_load_error(&error.to_string(), request);
            }
        },
        AdminRoutes::Broken => log_load_error(REPEATED_LOAD_ERROR, request),
    }
}

fn log_load_error(error: &str, request: &Incoming) {
    let error = error.trim_start_matches("runtime error: ");
    let context = log_context(request);
    log::write(
        "error",
        &format!("*2 lua entry thread aborted: runtime error: {error}{context}"),
    );
}

/// Answers a request to the Status API.
pub fn serve_status(worker: &Rc<WorkerState>, request: Incoming) -> Response {
    worker.load_declarative_if_due();
    if let Some(response) = try_metrics(worker, &request) {
        return response;
    }
    let path = request.parts.uri.path().trim_end_matches('/');
    let answer = match (&request.parts.method, path) {
        (&Method::GET, "/status") => Ok((200, root::status(worker))),
        (_, "/status/ready") if !version::is_at_least(3, 3, 0) => Err(ApiError::not_found()),
        (&Method::GET, "/status/ready") => match worker.check_ready() {
            Ok(()) => Ok((200, json!({"message": "ready"}))),
            Err(reason) => Ok((503, json!({"message": reason}))),
        },
        // `kong drain` sends this request.
        (&Method::POST, "/status" | "/status/ready") => {
            let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
            worker.shared.set_draining(body["status"] == "draining");
            Ok((204, Value::Null))
        }
        (_, "/status" | "/status/ready") => Err(ApiError::method_not_allowed()),
        _ => Err(ApiError::not_found()),
    };
    respond(answer)
}

/// Answers a data plane's poll with a new configuration, or with 204 if there is none for it.
pub fn serve_cluster(worker: &Rc<WorkerState>, request: &Incoming) -> Response {
    match hybrid::answer_poll(worker, request) {
        Ok(Some(text)) => Response::new(Body::from(text)),
        Ok(None) => respond(Ok((204, Value::Null))),
        Err(error) => respond(Err(error)),
    }
}

/// Answers `GET /metrics`, which both APIs serve. `None` for any other request, and while the
/// plugin `prometheus` is not loaded.
fn try_metrics(worker: &WorkerState, request: &Incoming) -> Option<Response> {
    let is_scrape = request.parts.method == Method::GET && request.parts.uri.path() == "/metrics";
    if is_scrape {
        metrics::answer(worker)
    } else {
        None
    }
}

/// The built-in routes; `None` means that a plugin may know the path.
fn route(worker: &Rc<WorkerState>, request: &Incoming, segments: &[&str]) -> Option<Answer> {
    let method = &request.parts.method;
    // Calls the handler of a path that allows one method, and answers 405 to the others. A path
    // that allows GET also allows HEAD.
    let allow_only = |allowed: Method, answer: &dyn Fn() -> Answer| {
        if *method == allowed || (*method == Method::HEAD && allowed == Method::GET) {
            answer()
        } else {
            Err(ApiError::method_not_allowed())
        }
    };
    Some(match segments {
        [] => allow_only(Method::GET, &|| root::root(worker, request)),
        ["status"] => allow_only(Method::GET, &|| Ok((200, root::status(worker)))),
        ["cache"] => allow_only(Method::DELETE, &|| root::purge_cache(worker)),
        ["config"] => config::handle(worker, request),
        ["plugins", "enabled"] => allow_only(Method::GET, &|| root::enabled(worker)),
        ["schemas", ..] if !version::is_at_least(1, 2, 0) => return None,
        ["schemas", kind, "validate"] => {
            allow_only(Method::POST, &|| schemas::validate(worker, request, kind))
        }
        ["schemas", "plugins", name] => allow_only(Method::GET, &|| schemas::plugin(worker, name)),
        ["plugins", "schema", name] => {
            allow_only(Method::GET, &|| schemas::plugin_config(worker, name))
        }
        ["schemas", name] => allow_only(Method::GET, &|| schemas::entity(worker, name)),
        ["clustering", "data-planes"] => allow_only(Method::GET, &|| {
            hybrid::data_planes(worker, &crud::page_query(request))
        }),
        ["workspaces", rest @ ..] => return workspaces::handle(request, rest),
        _ => return crud::handle(worker, request, segments),
    })
}

fn respond(answer: Answer) -> Response {
    let (status, mut body) = match answer {
        Ok(answer) => answer,
        Err(error) => (error.status, error.body),
    };
    encoding::round_numbers(&mut body, encoding::json_digits());
    json_response(status, &body)
}

/// Logs Kong's alert about a request to a worker whose initialisation failed.
fn warn_if_unsafe(worker: &WorkerState, request: &Incoming) {
    if let Some(error) = worker.init_error.borrow().as_ref() {
        log::write(
            "alert",
            &format!(
                "*2 [lua] init.lua:1874: admin_content(): unsafe request processing due to earlier \
                 initialization errors; this node must be restarted ({error}){}",
                log_context(request)
            ),
        );
    }
}

/// What nginx appends to a line about a request.
fn log_context(request: &Incoming) -> String {
    let host = request.host();
    format!(
        ", client: {}, server: kong_admin, request: \"{} {} HTTP/1.1\", host: \"{host}\"",
        request.peer.ip(),
        request.parts.method,
        request.parts.uri
    )
}
