//! Turns the body and query of a REST request into the messages of a gRPC call.
//!
//! The body is JSON: one message, or an array for a client's stream. A method that takes a file
//! also accepts the raw file as the body, with its other fields in the query.

use std::fmt::Display;
use std::time::Duration;

use axum::extract::{Query, Request};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::spawn_blocking;
use prost_reflect::{DynamicMessage, FieldDescriptor, MessageDescriptor, Value};
use serde::de::{self, Deserializer as _, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::Rejection;
use super::method::{JSON, RpcMethod};
use crate::access::request_limits::{check_value_count, count_in_text};
use crate::http::errors::OPENAPI_HINT;

/// Most messages of a client's stream. The largest artifact has a hundred chunks of the usual size.
const MAX_MESSAGES: usize = 1 << 16;
/// How long the rest of a body above the limit is read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the messages for `method` from a body of at most `limit` bytes.
pub(super) async fn read(
    method: &RpcMethod,
    request: Request,
    limit: usize,
) -> Result<Vec<DynamicMessage>, Rejection> {
    let (head, mut body) = request.into_parts();
    let body = match Limited::new(&mut body, limit).collect().await {
        Ok(body) => body.to_bytes(),
        Err(e) if e.is::<LengthLimitError>() => {
            // A client that is still sending would get a broken pipe in place of the answer.
            let discard = async { while let Some(Ok(_)) = body.frame().await {} };
            let _too_slow = tokio::time::timeout(DISCARD_TIMEOUT, discard).await;
            return Err(too_large(format!("the limit is {limit} bytes")));
        }
        Err(e) => return Err(invalid(format!("cannot read the body: {e}")).into()),
    };

    let query = parse_query(method, &head.uri)?;
    let media_type = media_type(&head.headers);
    let may_be_json = media_type == JSON || media_type.is_empty();
    let mut messages = if body.is_empty() && may_be_json {
        // Without a body, all fields have their default values.
        vec![DynamicMessage::new(method.descriptor.input())]
    } else if media_type == JSON {
        check_value_count(count_in_text(&body))?;
        parse_json(method, body).await?
    } else {
        vec![wrap_file(method, &media_type, body)?]
    };

    if let Some(message) = messages.first_mut() {
        for (field, text) in query {
            message.set_field(&field, Value::String(text));
        }
    }
    Ok(messages)
}

/// Makes a message with the raw `body` as its file, if the method takes a file.
fn wrap_file(
    method: &RpcMethod,
    media_type: &str,
    body: Bytes,
) -> Result<DynamicMessage, Rejection> {
    let Some(file_field) = method.file_field() else {
        return Err(unsupported(
            "JSON",
            "send Content-Type: application/json, as curl --json does",
        ));
    };
    // A multipart body would wrap the file. Any other type counts as the file itself, even that of
    // a form, which curl sends with `--data-binary`.
    if media_type.starts_with("multipart/") {
        return Err(unsupported(
            "the file itself or JSON",
            "curl --data-binary @FILE",
        ));
    }
    let mut message = DynamicMessage::new(method.descriptor.input());
    message.set_field(&file_field, Value::Bytes(body));
    Ok(message)
}

/// Rejects unknown parameters: an ignored `?dry_run=true` would turn a dry run into a change.
fn parse_query(method: &RpcMethod, uri: &Uri) -> Result<Vec<(FieldDescriptor, String)>, Fault> {
    let Query(pairs) =
        Query::<Vec<(String, String)>>::try_from_uri(uri).map_err(|e| invalid(e.body_text()))?;
    let fields = method.query_fields();

    let mut values = Vec::new();
    for (name, text) in pairs {
        let Some(field) = fields.iter().find(|field| field.name() == name) else {
            return Err(invalid(format!(
                "this method has no query parameter {name:?}"
            )));
        };
        values.push((field.clone(), text));
    }
    Ok(values)
}

/// The `Content-Type` in lower case and without parameters; empty if there is none.
fn media_type(headers: &HeaderMap) -> String {
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .map(|value| String::from_utf8_lossy(value.as_bytes()));
    content_type
        .unwrap_or_default()
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// Reads one message, or the array of a client's stream. A large body takes long, so it uses
/// another thread.
async fn parse_json(method: &RpcMethod, body: Bytes) -> Result<Vec<DynamicMessage>, Fault> {
    let input = method.descriptor.input();
    let is_stream = method.descriptor.is_client_streaming();
    let parsed = spawn_blocking(move || {
        let mut json = serde_json::Deserializer::from_slice(&body);
        let messages = if is_stream {
            json.deserialize_seq(MessageArray(input.clone()))
        } else {
            DynamicMessage::deserialize(input.clone(), &mut json).map(|message| vec![message])
        };
        // Nothing may follow the JSON value.
        let complete = messages.and_then(|messages| json.end().map(|()| messages));
        complete.map_err(|e| invalid(format!("the body is not a valid {}: {e}", input.name())))
    });
    parsed
        .await
        .map_err(|e| Fault::new(Code::INTERNAL, format!("reading the body failed: {e}")))?
}

/// Deserializes a JSON array of at most [`MAX_MESSAGES`] messages of this type.
struct MessageArray(MessageDescriptor);

impl<'de> Visitor<'de> for MessageArray {
    type Value = Vec<DynamicMessage>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "an array of at most {MAX_MESSAGES} messages")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut messages = Vec::new();
        while let Some(item) = array.next_element::<&RawValue>()? {
            if messages.len() == MAX_MESSAGES {
                return Err(de::Error::invalid_length(MAX_MESSAGES + 1, &self));
            }
            messages.push(
                DynamicMessage::deserialize(self.0.clone(), item).map_err(de::Error::custom)?,
            );
        }
        Ok(messages)
    }
}

/// Gives a new id to a request whose `request_id` is empty, and returns it. `None` if the client
/// has given an id, or if the method takes none.
pub(super) fn fill_request_id(
    method: &RpcMethod,
    mut message: &mut DynamicMessage,
) -> Option<String> {
    // The id may be in a nested message, as in `step_in.request_id`.
    let path = method.request_id_path()?;
    let (id_field, parent_fields) = path.split_last()?;
    for parent in parent_fields {
        message = message.get_field_mut(parent).as_message_mut()?;
    }

    let id = message.get_field_mut(id_field).as_string_mut()?;
    if !id.is_empty() {
        return None;
    }
    *id = uuid::Uuid::now_v7().to_string();
    Some(id.clone())
}

fn invalid(message: String) -> Fault {
    Fault::new(Code::INVALID_REQUEST, message).hint(OPENAPI_HINT)
}

fn unsupported(expected: &str, hint: &str) -> Rejection {
    let fault = Fault::new(
        Code::INVALID_REQUEST,
        format!("the body of this method must be {expected}"),
    );
    Rejection(StatusCode::UNSUPPORTED_MEDIA_TYPE, fault.hint(hint))
}

pub(super) fn too_large(detail: impl Display) -> Rejection {
    let fault = Fault::new(
        Code::RESOURCE_EXHAUSTED,
        format!("the request is too large: {detail}"),
    );
    Rejection(
        StatusCode::PAYLOAD_TOO_LARGE,
        fault.hint("send a smaller one"),
    )
}
