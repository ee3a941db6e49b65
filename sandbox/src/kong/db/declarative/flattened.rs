//! Builds the `flattened_errors` that `POST /config?flatten_errors=1` returns.
//!
//! Validation errors are nested like the file. This turns them into one list, with a row for each
//! invalid entity: its type, name, id, content and errors. Some loops run backwards, only to
//! produce the same order as Kong. A `kind` is the name of a list of entities, such as `services`.
//!
//! The functions walk the file and its errors side by side, and take both apart: an entity that is
//! nested in another one is removed from it and gets a row of its own. For example,
//! `{"services": [null, {"host": "required field missing"}]}` gives one row for the second service.

use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::entry::{REFERENCES, nested_kinds};

/// The key under which a schema reports errors of the whole entity.
const ENTITY_ERRORS: &str = "@entity";

/// Moves the errors of entities out of `errors`, and returns them as rows. Other errors stay.
/// `document` is the parsed file, from which each row takes its entity.
pub fn take(document: &mut Value, errors: &mut Value) -> Value {
    let mut rows = Vec::new();
    let Value::Object(errors_by_kind) = errors else {
        return json!({});
    };

    let mut kinds: Vec<String> = errors_by_kind.keys().cloned().collect();
    kinds.sort();
    for kind in kinds.iter().rev() {
        // An error about a key such as `_format_version` concerns no entity.
        if !document[kind].is_array() {
            continue;
        }
        let item_errors = take_item_errors(errors_by_kind, kind);
        for (index, error) in item_errors.into_iter().enumerate().rev() {
            move_entity_to_rows(kind, &mut document[kind][index], error, &mut rows);
        }
    }

    // Kong encodes an empty Lua table as an object.
    if rows.is_empty() {
        json!({})
    } else {
        Value::Array(rows)
    }
}

/// Removes the errors of the entities in one top-level list, and returns them by position.
fn take_item_errors(errors_by_kind: &mut Map<String, Value>, kind: &str) -> Vec<Value> {
    // A plain message is about the list itself, and stays.
    let has_entity_errors = matches!(errors_by_kind[kind], Value::Array(_) | Value::Object(_));
    if !has_entity_errors {
        return Vec::new();
    }
    match errors_by_kind.remove(kind) {
        Some(Value::Array(errors)) => errors,
        // Errors that are keyed by an entity's name instead of its position get lost, as in Kong.
        _ => Vec::new(),
    }
}

/// Adds the row of an entity, after the rows of the entities that it contains.
fn move_entity_to_rows(kind: &str, entity: &mut Value, error: Value, rows: &mut Vec<Value>) {
    let mut error = match error {
        Value::Object(fields) => fields,
        Value::String(text) => Map::from_iter([(ENTITY_ERRORS.to_owned(), json!(text))]),
        // `null` stands for a valid entity.
        _ => return,
    };
    let Some(fields) = entity.as_object_mut() else {
        return;
    };
    move_inline_references_to_rows(fields, &mut error, rows);
    move_nested_entities_to_rows(kind, fields, &mut error, rows);
    // The two calls took the errors of other entities. What remains is about this one.
    if !error.is_empty() {
        rows.push(build_row(kind, entity.take(), error));
    }
}

/// Handles references that contain a whole entity, such as `service: {id: …, host: …}`. Adds that
/// entity's row if it is invalid. Reduces the reference to its id, or removes it if it has none.
fn move_inline_references_to_rows(
    fields: &mut Map<String, Value>,
    error: &mut Map<String, Value>,
    rows: &mut Vec<Value>,
) {
    for name in REFERENCES {
        let Some(reference @ Value::Object(_)) = fields.get_mut(name) else {
            continue;
        };
        let mut target = reference.take();
        if is_id(&target["id"]) {
            *reference = json!({"id": target["id"]});
        } else {
            fields.remove(name);
        }
        let target_kind = format!("{name}s");
        let target_error = error.remove(name).unwrap_or_default();
        move_entity_to_rows(&target_kind, &mut target, target_error, rows);
    }
}

/// Removes the nested lists from an entity, and adds the rows of their invalid items.
fn move_nested_entities_to_rows(
    kind: &str,
    fields: &mut Map<String, Value>,
    error: &mut Map<String, Value>,
    rows: &mut Vec<Value>,
) {
    let parent_id = fields.get("id").filter(|id| is_id(id)).cloned();
    for nested_kind in nested_kinds(kind) {
        let nested_errors = error.remove(*nested_kind);
        let Some(Value::Array(items)) = fields.remove(*nested_kind) else {
            continue;
        };
        let Some(Value::Array(nested_errors)) = nested_errors else {
            continue;
        };
        for (mut item, item_error) in items.into_iter().zip(nested_errors) {
            // Outside its parent, the item needs a reference to it.
            if let (Value::Object(item), Some(id)) = (&mut item, &parent_id) {
                item.entry(singular(kind)).or_insert(json!({"id": id}));
            }
            move_entity_to_rows(nested_kind, &mut item, item_error, rows);
        }
    }
}

/// Describes one invalid entity. Its name, id and tags are shown only if they are well formed.
fn build_row(kind: &str, entity: Value, error: Map<String, Value>) -> Value {
    let mut errors = Vec::new();
    list_errors(&Value::Object(error), "", &mut errors);

    let mut row = json!({});
    if entity["name"].as_str().is_some_and(|name| !name.is_empty()) {
        row["entity_name"] = entity["name"].clone();
    }
    if is_id(&entity["id"]) {
        row["entity_id"] = entity["id"].clone();
    }
    if let Some(tags) = entity["tags"].as_array()
        && tags.iter().all(Value::is_string)
    {
        row["entity_tags"] = json!(tags);
    }
    row["entity_type"] = json!(singular(kind));
    row["errors"] = Value::Array(errors);
    row["entity"] = entity;
    empty_lists_as_objects(row)
}

fn singular(kind: &str) -> &str {
    kind.trim_suffix('s')
}

fn is_id(value: &Value) -> bool {
    value.as_str().is_some_and(|id| Uuid::parse_str(id).is_ok())
}

/// Kong cannot tell an empty list from an empty object here.
fn empty_lists_as_objects(value: Value) -> Value {
    match value {
        Value::Array(items) if items.is_empty() => json!({}),
        Value::Array(items) => items.into_iter().map(empty_lists_as_objects).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(key, value)| (key, empty_lists_as_objects(value)))
            .collect(),
        other => other,
    }
}

/// Adds each message in `error` to `list`, with the path of its field, such as `config.hosts.1`.
fn list_errors(error: &Value, path: &str, list: &mut Vec<Value>) {
    match error {
        Value::Object(fields) => {
            let mut names: Vec<&String> = fields.keys().collect();
            names.sort();
            for name in names.into_iter().rev() {
                if name == ENTITY_ERRORS {
                    list_entity_errors(&fields[name], list);
                } else {
                    list_errors(&fields[name], &child_path(path, name), list);
                }
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate().rev() {
                // A valid item is null, and Lua counts positions from 1.
                if !item.is_null() {
                    list_errors(item, &child_path(path, &(index + 1).to_string()), list);
                }
            }
        }
        text => list.push(json!({"type": "field", "field": path, "message": text})),
    }
}

/// Adds the errors that belong to no field: one message, or an array of them.
fn list_entity_errors(error: &Value, list: &mut Vec<Value>) {
    let messages = match error {
        Value::Array(messages) => messages.as_slice(),
        message => std::slice::from_ref(message),
    };
    for message in messages {
        list.push(json!({"type": "entity", "message": message}));
    }
}

fn child_path(path: &str, key: &str) -> String {
    if path.is_empty() {
        key.to_owned()
    } else {
        format!("{path}.{key}")
    }
}
