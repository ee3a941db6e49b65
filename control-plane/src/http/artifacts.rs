//! Serves artifacts of releases over HTTP, for scripts.

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;

use super::errors::fault_response;
use super::state::Context;
use crate::access::Caller;

pub(super) async fn serve(
    State(shared): Context,
    Path(digest): Path<String>,
    caller: Option<Extension<Caller>>,
) -> Response {
    let Ok(digest) = digest.parse::<Digest>() else {
        let fault = Fault::new(Code::INVALID_DIGEST, format!("{digest:?} is not a digest"));
        return fault_response(StatusCode::BAD_REQUEST, &fault.hint("kctl plugin list"));
    };
    let caller = caller.map(|Extension(caller)| caller);
    match shared.state.reads.artifact(digest, caller).await {
        Ok(artifact) => {
            let length = artifact.blob.size();
            let headers = [
                (header::CONTENT_TYPE, "application/x-tar".to_owned()),
                (header::CONTENT_LENGTH, length.to_string()),
            ];
            (headers, Body::from_stream(artifact.pieces())).into_response()
        }
        Err(fault) if fault.code == Code::ARTIFACT_NOT_FOUND => {
            fault_response(StatusCode::NOT_FOUND, &fault)
        }
        Err(fault) => fault_response(StatusCode::INTERNAL_SERVER_ERROR, &fault),
    }
}
