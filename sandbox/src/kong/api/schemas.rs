//! The Admin API's `/schemas`: shows the schemas of plugins and entities, and validates entities.

use std::rc::Rc;

use serde_json::{Value, json};

use super::{Answer, body, crud};
use crate::kong::db::{ApiError, KINDS};
use crate::kong::exchange::Incoming;
use crate::kong::lua::validate_entity;
use crate::kong::node::WorkerState;

fn not_found(what: &str, name: &str) -> ApiError {
    ApiError::plain(404, &format!("No {what} named '{name}'"))
}

/// Shows the whole schema of a loaded plugin.
pub fn plugin(worker: &WorkerState, name: &str) -> Answer {
    let schema = worker.engine.schema("plugins", name);
    answer_with_schema(schema, "plugin", name)
}

/// Shows only the schema of a loaded plugin's `config`.
pub fn plugin_config(worker: &WorkerState, name: &str) -> Answer {
    // Kong takes `validate` for the endpoint that validates, which allows only POST.
    if name == "validate" {
        return Err(ApiError::method_not_allowed());
    }
    let schema = worker.engine.schema("configs", name);
    answer_with_schema(schema, "plugin", name)
}

/// Shows the schema of one of Kong's own entities.
pub fn entity(worker: &WorkerState, name: &str) -> Answer {
    let schema = worker.engine.schema("entities", name);
    answer_with_schema(schema, "entity", name)
}

fn answer_with_schema(schema: mlua::Result<Option<Value>>, what: &str, name: &str) -> Answer {
    match schema {
        Ok(Some(schema)) => Ok((200, schema)),
        Ok(None) => Err(not_found(what, name)),
        Err(_) => Err(ApiError::unexpected()),
    }
}

/// Validates an entity without storing it. `kind` is its collection, such as `plugins`.
pub fn validate(worker: &Rc<WorkerState>, request: &Incoming, kind: &str) -> Answer {
    if !KINDS.contains(&kind) {
        return Err(not_found("entity", kind));
    }
    let fields = body::decode(request)?;
    validate_entity(worker.engine.lua(), kind, &fields.value, fields.is_form)
        .map_err(crud::to_api_error)?;
    Ok((200, json!({"message": "schema validation successful"})))
}
