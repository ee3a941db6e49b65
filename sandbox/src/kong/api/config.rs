//! The Admin API's `/config`, which shows or replaces the declarative configuration of a node
//! without a database.

use std::rc::Rc;

use http::Method;
use serde_json::{Map, Value, json};

use super::{Answer, body, crud};
use crate::kong::db::{ApiError, KINDS, ParseError};
use crate::kong::exchange::Incoming;
use crate::kong::lua::host::parse_config;
use crate::kong::lua::{Refusal, transform_config};
use crate::kong::node::WorkerState;
use crate::kong::{encoding, version};

/// Shows or replaces the configuration.
pub fn handle(worker: &Rc<WorkerState>, request: &Incoming) -> Answer {
    if worker.store().is_database() {
        return Err(ApiError::plain(
            400,
            "this endpoint is only available when Kong is configured to not use a database",
        ));
    }
    match request.parts.method {
        Method::GET | Method::HEAD => show(worker),
        Method::POST => replace(worker, request),
        _ => Err(ApiError::method_not_allowed()),
    }
}

fn show(worker: &WorkerState) -> Answer {
    let data = worker.store().read()?;
    let mut root = Map::from_iter([
        ("_format_version".to_owned(), json!("3.0")),
        ("_transform".to_owned(), json!(false)),
    ]);
    for kind in KINDS {
        // A plugin's schema may have changed since its entities were stored.
        let mut entities = worker
            .engine
            .apply_current_schemas(kind, data.all(kind).cloned().collect())
            .map_err(|_| ApiError::unexpected())?;
        entities.iter_mut().for_each(flatten_references);
        if !entities.is_empty() {
            root.insert(kind.to_owned(), Value::Array(entities));
        }
    }
    let mut root = Value::Object(root);
    encoding::round_numbers(&mut root, encoding::LUA_DIGITS);
    let yaml = serde_saphyr::to_string(&root).map_err(|_| ApiError::unexpected())?;
    Ok((200, json!({"config": yaml})))
}

/// Turns `service: {id: ID}` into `service: ID`, as a declarative file has it.
fn flatten_references(entity: &mut Value) {
    for field in ["service", "route", "consumer"] {
        if let Some(id) = entity[field].get("id").cloned() {
            entity[field] = id;
        }
    }
}

/// The configuration in a `POST /config`.
struct PostedConfig {
    text: String,
    /// Whether Kong honours `check_hash` for this form of request.
    can_check_hash: bool,
}

/// Finds the configuration in a request. A client can send it in three ways:
///
/// - as the fields of the body: `{"_format_version": "3.0", "services": […]}`;
/// - as text in the field `config` of a JSON body or a form;
/// - as a body of another content type, such as YAML.
fn read_posted_config(request: &Incoming) -> Result<PostedConfig, ApiError> {
    let content_type = request.content_type();
    let raw = String::from_utf8_lossy(&request.body).into_owned();
    let fields = if content_type.starts_with("application/json") {
        serde_json::from_str(&raw).map_err(|_| ApiError::plain(400, "Cannot parse JSON body"))?
    } else if content_type.starts_with("application/x-www-form-urlencoded") {
        body::parse_form(&raw)
    } else {
        Value::Null
    };

    // The fields of the body are the configuration itself.
    if fields.get("_format_version").is_some() {
        return Ok(PostedConfig {
            text: raw,
            can_check_hash: false,
        });
    }
    let text = fields["config"].as_str().map_or(raw, str::to_owned);
    if text.is_empty() {
        Err(ApiError::plain(400, "expected a declarative configuration"))
    } else {
        Ok(PostedConfig {
            text,
            can_check_hash: true,
        })
    }
}

/// Handles `POST /config`, and answers with the new entities.
fn replace(worker: &Rc<WorkerState>, request: &Incoming) -> Answer {
    let query = body::parse_form(request.parts.uri.query().unwrap_or_default());
    let PostedConfig {
        text,
        can_check_hash,
    } = read_posted_config(request)?;
    // With `check_hash=1`, Kong skips a configuration that it has already.
    let skips_unchanged = can_check_hash && query["check_hash"] == "1";
    if skips_unchanged && worker.store().read()?.hash == encoding::md5(text.as_bytes()) {
        return Ok((304, Value::Null));
    }

    let parsed =
        parse_config(worker.engine.lua(), &text).map_err(|error| to_api_error(*error, &query))?;

    // The answer has the values as they were posted.
    let entities_by_kind = json!(parsed.data.entities);
    let data = transform_config(worker.engine.lua(), parsed)
        .map_err(|error| to_api_error(*error, &query))?;
    worker.replace_config(data)?;
    Ok((201, entities_by_kind))
}

/// Kong's answer to an invalid configuration.
fn to_api_error(mut error: ParseError, query: &Value) -> ApiError {
    // Kong itself fails on this input, and answers 500 instead of listing the errors.
    if error.is_thrown {
        return crud::to_api_error(Refusal::Thrown(error.text));
    }

    // This comes first, because it takes the errors of entities out of the message and the fields.
    let flattened = if should_flatten_errors(query) {
        error.flatten()
    } else {
        None
    };
    let mut answer = ApiError::invalid_declarative(error.message(), error.fields());
    if let Some(flattened) = flattened {
        answer.body["flattened_errors"] = flattened;
    }
    answer
}

/// Whether the query asks for a flat list of the invalid entities, which Kong has since 3.2.
fn should_flatten_errors(query: &Value) -> bool {
    let option = query["flatten_errors"]
        .as_str()
        .unwrap_or_default()
        .to_lowercase();
    version::is_at_least(3, 2, 0) && ["1", "true", "on", "yes"].contains(&option.as_str())
}
