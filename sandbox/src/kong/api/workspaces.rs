//! The stand-in's `/workspaces`, which open-source Kong serves from 2.1 to 3.6. It shows only the
//! workspace `default`, and is read-only.

use http::Method;
use serde_json::{Value, json};

use super::Answer;
use crate::kong::db::ApiError;
use crate::kong::exchange::Incoming;
use crate::kong::version;

const DEFAULT_ID: &str = "0dc6f45b-8f8d-40d2-a504-473544ee190b";

/// Serves the part of a path behind `/workspaces`; `None` when this Kong has no such path.
pub fn handle(request: &Incoming, segments: &[&str]) -> Option<Answer> {
    if !version::is_at_least(2, 1, 0) || version::is_at_least(3, 7, 0) {
        return None;
    }
    if !matches!(request.parts.method, Method::GET | Method::HEAD) {
        return Some(Err(ApiError::method_not_allowed()));
    }
    match segments {
        [] => Some(Ok((
            200,
            json!({"data": [default_workspace()], "next": null}),
        ))),
        [key] if ["default", DEFAULT_ID].contains(key) => Some(Ok((200, default_workspace()))),
        [_] => Some(Err(ApiError::not_found())),
        _ => None,
    }
}

fn default_workspace() -> Value {
    json!({
        "id": DEFAULT_ID,
        "name": "default",
        "comment": null,
        "created_at": 1_600_000_000,
        "config": {},
        "meta": {},
    })
}
