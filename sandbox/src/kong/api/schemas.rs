//! The Admin API's `/schemas`: shows the schemas of plugins and entities, and validates entities.

use std::rc::Rc;

use serde_json::json;

use super::{Answer, body, crud};
use crate::kong::db::{ApiError, KINDS};
use crate::kong::exchange::Incoming;
use crate::kong::lua::complete;
use crate::kong::node::WorkerState;

fn not_found(what: &str, name: &str) -> ApiError {
    ApiError::plain(404, &format!("No {what} named '{name}'"))
}

/// Shows the schema of a loaded plugin. `kind` is `plugins` for the whole schema, or `configs` for
/// that of its configuration alone.
pub fn plugin(node: &Rc<WorkerState>, kind: &str, name: &str) -> Answer {
    // `validate` names the endpoint for validation, which allows only POST.
    if name == "validate" {
        return Err(ApiError::method_not_allowed());
    }
    let schema = node
        .engine
        .schema(kind, name)
        .map_err(|_| ApiError::unexpected())?;
    schema
        .map(|schema| (200, schema))
        .ok_or_else(|| not_found("plugin", name))
}

/// The schema of one of Kong's own entities.
pub fn entity(node: &Rc<WorkerState>, name: &str) -> Answer {
    let schema = node
        .engine
        .schema("entities", name)
        .map_err(|_| ApiError::unexpected())?;
    schema
        .map(|schema| (200, schema))
        .ok_or_else(|| not_found("entity", name))
}

/// Validates an entity without storing it.
pub fn validate(node: &Rc<WorkerState>, request: &Incoming, kind: &str) -> Answer {
    if !KINDS.contains(&kind) {
        return Err(not_found("entity", kind));
    }
    let fields = body::decode(request)?;
    complete(node.engine.lua(), kind, &fields.value, fields.is_text).map_err(crud::to_api_error)?;
    Ok((200, json!({"message": "schema validation successful"})))
}
