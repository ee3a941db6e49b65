//! Errors of a declarative configuration as one list: each bad entity with its errors, also if it is nested.

use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::entry::{REFERENCES, nested};

/// Takes the errors of entities out of `errors`. What does not belong to an entity stays.
pub fn take(given: &mut Value, errors: &mut Value) -> Value {
    let mut found = Vec::new();
    let Value::Object(fields) = errors else {
        return json!({});
    };
    let mut kinds: Vec<String> = fields.keys().cloned().collect();
    kinds.sort();
    for kind in kinds.iter().rev() {
        if !given[kind].is_array() || !(fields[kind].is_array() || fields[kind].is_object()) {
            continue;
        }
        let list = fields.remove(kind).unwrap_or_default();
        // Errors by name instead of position get lost, as in Kong.
        if let Value::Array(list) = list {
            for (at, error) in list.into_iter().enumerate().rev() {
                add(kind, &mut given[kind][at], error, &mut found);
            }
        }
    }
    // Kong has no type for an empty list here.
    if found.is_empty() {
        json!({})
    } else {
        Value::Array(found)
    }
}

/// Adds an entity with its errors, after those of the entities that it contains.
fn add(kind: &str, entity: &mut Value, error: Value, found: &mut Vec<Value>) {
    let mut error = match error {
        Value::Object(fields) => fields,
        Value::String(text) => Map::from_iter([("@entity".to_owned(), json!(text))]),
        _ => return,
    };
    let Some(fields) = entity.as_object_mut() else {
        return;
    };
    let id = fields
        .get("id")
        .filter(|id| id.as_str().is_some_and(is_id))
        .cloned();
    let field = kind.strip_suffix('s').unwrap_or(kind);
    // An entity that is written out in a reference has its own errors.
    for name in REFERENCES {
        let Some(reference @ Value::Object(_)) = fields.get_mut(name) else {
            continue;
        };
        let mut target = reference.take();
        if target["id"].as_str().is_some_and(is_id) {
            *reference = json!({"id": target["id"]});
        } else {
            fields.remove(name);
        }
        add(
            &format!("{name}s"),
            &mut target,
            error.remove(name).unwrap_or_default(),
            found,
        );
    }
    for list in nested(kind) {
        let (Some(Value::Array(mut items)), errors) = (fields.remove(*list), error.remove(*list))
        else {
            continue;
        };
        for (at, error) in errors
            .as_ref()
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .enumerate()
        {
            if let (Some(Value::Object(item)), Some(id)) = (items.get_mut(at), &id)
                && !item.contains_key(field)
            {
                item.insert(field.to_owned(), json!({"id": id}));
            }
            if let Some(item) = items.get_mut(at) {
                add(list, item, error.clone(), found);
            }
        }
    }
    if error.is_empty() {
        return;
    }
    let mut errors = Vec::new();
    categorise(&Value::Object(error), "", &mut errors);
    let text = |key: &str| {
        fields
            .get(key)
            .filter(|value| value.as_str().is_some_and(|text| !text.is_empty()))
    };
    let tags = fields.get("tags").filter(|tags| {
        tags.as_array()
            .is_some_and(|tags| tags.iter().all(Value::is_string))
    });
    let mut row = Map::new();
    for (key, value) in [
        ("entity_name", text("name")),
        ("entity_id", id.as_ref()),
        ("entity_tags", tags),
    ] {
        if let Some(value) = value {
            row.insert(key.to_owned(), value.clone());
        }
    }
    row.insert("entity_type".to_owned(), json!(field));
    row.insert("errors".to_owned(), Value::Array(errors));
    row.insert("entity".to_owned(), entity.take());
    found.push(without_lists(Value::Object(row)));
}

fn is_id(text: &str) -> bool {
    Uuid::parse_str(text).is_ok()
}

/// Kong cannot tell an empty list from an empty object here.
fn without_lists(value: Value) -> Value {
    match value {
        Value::Array(items) if items.is_empty() => json!({}),
        Value::Array(items) => items.into_iter().map(without_lists).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(key, value)| (key, without_lists(value)))
            .collect(),
        other => other,
    }
}

/// Lists errors with the dotted path of their field.
fn categorise(error: &Value, path: &str, found: &mut Vec<Value>) {
    let join = |key: &str| {
        if path.is_empty() {
            key.to_owned()
        } else {
            format!("{path}.{key}")
        }
    };
    match error {
        Value::Object(fields) => {
            let mut names: Vec<&String> = fields.keys().collect();
            names.sort();
            for name in names.into_iter().rev() {
                match &fields[name] {
                    Value::Array(messages) if name == "@entity" => {
                        found.extend(
                            messages
                                .iter()
                                .map(|text| json!({"type": "entity", "message": text})),
                        );
                    }
                    text if name == "@entity" => {
                        found.push(json!({"type": "entity", "message": text}))
                    }
                    inner => categorise(inner, &join(name), found),
                }
            }
        }
        Value::Array(items) => {
            for (at, inner) in items
                .iter()
                .enumerate()
                .rev()
                .filter(|(_, inner)| !inner.is_null())
            {
                categorise(inner, &join(&(at + 1).to_string()), found);
            }
        }
        text => found.push(json!({"type": "field", "field": path, "message": text})),
    }
}
