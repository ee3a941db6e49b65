//! The fields of a plugin entity that a [`crate::ConfigEntry`] cannot describe, such as Kong
//! Enterprise's `condition` and `partials`. They may change what the plugin does, so every copy of
//! an entity takes them along unchanged.

use serde_json::{Map, Value};

/// The fields that an entry decides, and the fields that Kong sets itself.
const KNOWN_FIELDS: [&str; 17] = [
    "id",
    "name",
    "config",
    "enabled",
    "protocols",
    "tags",
    "instance_name",
    "ordering",
    "service",
    "route",
    "consumer",
    "consumer_group",
    "created_at",
    "updated_at",
    "ws_id",
    "cache_key",
    "run_on",
];

/// The unknown fields of `entity` that have a value.
pub fn select(entity: &Map<String, Value>) -> Map<String, Value> {
    entity
        .iter()
        .filter(|(name, value)| is_unknown(name) && has_value(name, value))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Adds the unknown fields of `entity` to the object `copy`.
pub fn carry_over(entity: &Value, copy: &mut Value) {
    if let (Value::Object(entity), Value::Object(copy)) = (entity, copy) {
        copy.extend(select(entity));
    }
}

/// An underscore marks comments in a declarative file, and Kong's bookkeeping in its cache.
pub fn is_unknown(name: &str) -> bool {
    !KNOWN_FIELDS.contains(&name) && !name.starts_with('_')
}

/// Whether Kong skips the plugin for some of the requests in the entity's scope.
pub fn has_condition(entity: &Map<String, Value>) -> bool {
    entity
        .get("condition")
        .and_then(Value::as_str)
        .is_some_and(|text| !text.is_empty())
}

fn has_value(name: &str, value: &Value) -> bool {
    match name {
        // An empty list of partials is the same as none.
        "partials" => value.get(0).is_some(),
        // In another field, an empty list may switch a default off, so it counts as a value.
        _ => !value.is_null(),
    }
}
