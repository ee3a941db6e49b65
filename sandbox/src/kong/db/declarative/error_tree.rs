//! Builds the errors of a declarative configuration, as a JSON tree in the shape of the file.
//!
//! A leaf is a message, and `null` stands for each valid item of a list. If the second service has
//! no host, the tree is `{"services": [null, {"host": "required field missing"}]}`.

use serde_json::{Map, Value};

/// A copy of the tree that has only the errors with this message. It may have empty branches,
/// which [`is_empty`] and [`merge`] ignore.
pub fn keep_only(errors: &Value, message: &str) -> Value {
    match errors {
        Value::Object(fields) => {
            let kept = fields
                .iter()
                .map(|(key, error)| (key.clone(), keep_only(error, message)))
                .filter(|(_, error)| !error.is_null());
            Value::Object(kept.collect())
        }
        Value::Array(items) => items.iter().map(|item| keep_only(item, message)).collect(),
        Value::String(text) if text == message => errors.clone(),
        _ => Value::Null,
    }
}

/// Merges the tree `more` into `errors`. Where both have an error, that of `more` wins.
pub fn merge(errors: &mut Value, more: &Value) {
    match (errors, more) {
        (Value::Object(errors), Value::Object(more)) => {
            for (key, error) in more.iter().filter(|(_, error)| !is_empty(error)) {
                merge(errors.entry(key.clone()).or_insert(Value::Null), error);
            }
        }
        (Value::Array(errors), Value::Array(more)) => {
            for (index, error) in more.iter().enumerate() {
                if !is_empty(error) {
                    merge(ensure_item(errors, index), error);
                }
            }
        }
        (errors, more) => *errors = more.clone(),
    }
}

/// Whether the tree has no message at any depth.
pub fn is_empty(errors: &Value) -> bool {
    match errors {
        Value::Object(fields) => fields.values().all(is_empty),
        Value::Array(items) => items.iter().all(is_empty),
        other => other.is_null(),
    }
}

/// The errors by top-level key. The root of a tree is always an object.
pub fn into_map(errors: Value) -> Map<String, Value> {
    if let Value::Object(errors) = errors {
        errors
    } else {
        Map::new()
    }
}

/// Adds an entity's error. Each step of `path` is the name of a list and an index into it.
pub fn insert(errors: &mut Value, path: &[(&'static str, usize)], error: Value) {
    let Some(((list, index), rest)) = path.split_first() else {
        // This is the entity itself. Keep the errors of its other fields.
        match (errors, error) {
            (Value::Object(present), Value::Object(more)) => present.extend(more),
            (errors, error) => *errors = error,
        }
        return;
    };

    // Create the next level of the tree, in place of a `null` or of a value in another shape.
    if !errors.is_object() {
        *errors = Value::Object(Map::new());
    }
    let items = &mut errors[*list];
    if !items.is_array() {
        *items = Value::Array(Vec::new());
    }
    if let Value::Array(items) = items {
        insert(ensure_item(items, *index), rest, error);
    }
}

/// The item at `index`. A list that is too short is padded with `null` first.
fn ensure_item(items: &mut Vec<Value>, index: usize) -> &mut Value {
    if items.len() <= index {
        items.resize(index + 1, Value::Null);
    }
    &mut items[index]
}
