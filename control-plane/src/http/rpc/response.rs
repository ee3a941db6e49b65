//! Turns the messages that answer a gRPC call into the body of a REST response.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kctl_protocol::fault::Fault;
use prost_reflect::DynamicMessage;
use serde::Serialize;
use tonic::{Status, Streaming};

use super::Rejection;
use super::json::MessageJson;
use super::method::{BYTES, JSON_LINES, RpcMethod, RpcOutput};

/// A line of a stream. The wrapper tells the stream's error from a message that has a field
/// `error`.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Line<'a> {
    Result(MessageJson<'a>),
    Error(Fault),
}

pub(super) async fn write(
    method: &RpcMethod,
    mut messages: Streaming<DynamicMessage>,
) -> Result<Response, Rejection> {
    // Wait for the first message, so that an early error can still set the HTTP status.
    let first = messages.message().await?;
    let whole_stream = |first: Option<DynamicMessage>| stream::iter(first.map(Ok)).chain(messages);

    Ok(match method.output() {
        RpcOutput::Json => {
            let message = first.ok_or_else(|| Status::internal("the answer has no message"))?;
            axum::Json(MessageJson(&message)).into_response()
        }
        RpcOutput::JsonLines => {
            let lines = whole_stream(first).map(encode_line);
            ([(CONTENT_TYPE, JSON_LINES)], Body::from_stream(lines)).into_response()
        }
        RpcOutput::Bytes(field) => {
            // An error breaks the connection, so that no client takes a part of the file for all of
            // it.
            let pieces = whole_stream(first).map_ok(move |chunk| {
                chunk
                    .get_field(&field)
                    .as_bytes()
                    .cloned()
                    .unwrap_or_default()
            });
            ([(CONTENT_TYPE, BYTES)], Body::from_stream(pieces)).into_response()
        }
    })
}

fn encode_line(result: Result<DynamicMessage, Status>) -> serde_json::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(&match &result {
        Ok(message) => Line::Result(MessageJson(message)),
        Err(status) => Line::Error(Fault::from_status(status).0),
    })?;
    line.push(b'\n');
    Ok(line)
}
