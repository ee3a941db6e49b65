//! Turns faults into HTTP statuses and JSON responses.

use axum::Json;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse as _;
use axum::response::Response;
use kctl_protocol::codes::{Class, Code};
use kctl_protocol::fault::Fault;

pub(super) async fn no_such_path() -> Response {
    let fault =
        Fault::new(Code::NOT_FOUND, "this path does not exist").hint("GET / or GET /api/v1/status");
    fault_response(StatusCode::NOT_FOUND, &fault)
}

pub(super) async fn no_such_method() -> Response {
    let fault = Fault::new(
        Code::METHOD_NOT_ALLOWED,
        "this path does not support the method",
    )
    .hint("GET /api/v1/openapi.json lists the paths and their methods");
    fault_response(StatusCode::METHOD_NOT_ALLOWED, &fault)
}

/// Responds with the fault as JSON: `{"code","message","hint"}`.
pub(super) fn fault_response(status: StatusCode, fault: &Fault) -> Response {
    let challenge =
        (status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
    (status, challenge, Json(fault)).into_response()
}

pub(super) fn http_status(code: tonic::Code) -> StatusCode {
    use tonic::Code::*;
    match code {
        InvalidArgument => StatusCode::BAD_REQUEST,
        Unauthenticated => StatusCode::UNAUTHORIZED,
        PermissionDenied => StatusCode::FORBIDDEN,
        NotFound => StatusCode::NOT_FOUND,
        FailedPrecondition => StatusCode::CONFLICT,
        ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Unavailable | DeadlineExceeded | Cancelled => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// The HTTP status with which the dashboard reports a fault.
pub(super) fn status_of(fault: &Fault) -> StatusCode {
    match fault.code.class() {
        // `http_status` would give 400, as in the REST API. On the dashboard, the cause is the
        // state of the cluster and not an invalid argument.
        Class::General => StatusCode::CONFLICT,
        class => http_status(class.into()),
    }
}

/// Whether a browser asks for a page to show, and not a script for data.
pub(super) fn wants_html(headers: &HeaderMap) -> bool {
    headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|types| types.contains("text/html"))
}

/// The hint for a request that does not have the documented form.
pub(super) const OPENAPI_HINT: &str = "GET /api/v1/openapi.json describes the request";
