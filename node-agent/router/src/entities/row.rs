//! Reads the fields that many kinds of Kong's entities share. A row is the JSON of one entity.

use std::collections::BTreeMap;

use serde_json::Value;

/// Labels are replicated with the operation, and printed on one line.
const MAX_LABEL_CHARS: usize = 80;
/// The protocols of nginx's HTTP subsystem. Only Kong Enterprise has the last two.
pub const HTTP_PROTOCOLS: [&str; 6] = ["http", "https", "grpc", "grpcs", "ws", "wss"];

/// The rows of one table in a declarative configuration.
pub fn list_rows<'a>(document: &'a Value, table: &str) -> &'a [Value] {
    document[table].as_array().map_or(&[], Vec::as_slice)
}

pub fn id(row: &Value) -> &str {
    row["id"].as_str().unwrap_or_default()
}

/// Services and plugins are enabled unless they say otherwise.
pub fn is_enabled(row: &Value) -> bool {
    row["enabled"] != false
}

/// The id in a foreign key such as `service`.
pub fn parent<'a>(row: &'a Value, field: &str) -> Option<&'a str> {
    row[field]["id"].as_str()
}

/// The strings of a list. Kong may write an empty list as `null` or `{}`.
pub fn texts(list: &Value) -> Vec<&str> {
    list.as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect()
}

/// Whether a route or plugin has one of these protocols. Without any, it has HTTP and HTTPS.
pub fn has_protocol(row: &Value, wanted: &[&str]) -> bool {
    let mut protocols = texts(&row["protocols"]);
    if protocols.is_empty() {
        protocols = vec!["http", "https"];
    }
    protocols.iter().any(|protocol| wanted.contains(protocol))
}

/// Names the entity for people: by its name, its username, or else its id.
pub fn label(row: &Value) -> String {
    let name = row["name"].as_str().or(row["username"].as_str());
    printable(name.unwrap_or(id(row)))
}

/// Shortens `text`, and replaces the characters that could disturb a terminal.
pub fn printable(text: &str) -> String {
    let is_printable = |c: char| c == ' ' || c.is_ascii_graphic() || c.is_alphanumeric();
    text.chars()
        .map(|c| if is_printable(c) { c } else { '?' })
        .take(MAX_LABEL_CHARS)
        .collect()
}

/// The fields of an object, sorted by name, because Kong lists them in another order each time.
pub fn sort_fields(value: &Value) -> BTreeMap<&String, &Value> {
    value.as_object().into_iter().flatten().collect()
}

pub fn remove_fields(row: &mut Value, fields: &[&str]) {
    if let Some(row) = row.as_object_mut() {
        row.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

/// Visits each value that holds no other, with its path. The items of a list share one path.
pub fn for_each_leaf(value: &Value, path: &str, visit: &mut impl FnMut(&str, &Value)) {
    match value {
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                for_each_leaf(item, path, visit);
            }
        }
        Value::Object(fields) if !fields.is_empty() => {
            for (name, inner) in fields {
                for_each_leaf(inner, &format!("{path}.{name}"), visit);
            }
        }
        _ => visit(path, value),
    }
}
