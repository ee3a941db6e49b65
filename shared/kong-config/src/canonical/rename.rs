//! Moves values from the deprecated names of fields to the current ones, as Kong does: `redis_host`
//! becomes `redis.host`.

use std::borrow::Cow;

use serde_json::{Map, Value};

use crate::schema::{Alias, AliasTarget, RecordSchema};

/// The fields of a record under their present names. A value under the new name wins over the one
/// under the old name.
pub(super) fn apply_aliases<'a>(
    record: &RecordSchema,
    given: &'a Map<String, Value>,
) -> Cow<'a, Map<String, Value>> {
    if !given.keys().any(|name| record.aliases.contains_key(name)) {
        return Cow::Borrowed(given);
    }

    let current_fields = given
        .iter()
        .filter(|(name, _)| !record.aliases.contains_key(*name));
    let mut config: Map<String, Value> = current_fields
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    for (name, alias) in &record.aliases {
        if let Some(value) = given.get(name) {
            move_to_new_names(record, alias, value, &mut config);
        }
    }
    Cow::Owned(config)
}

fn move_to_new_names(
    record: &RecordSchema,
    alias: &Alias,
    value: &Value,
    config: &mut Map<String, Value>,
) {
    let AliasTarget::At(paths) = &alias.target else {
        return;
    };
    // Enterprise's `redis.timeout` stands for three fields and has no effect if it is null.
    if value.is_null() && paths.len() > 1 {
        return;
    }
    for path in paths {
        if let Some(field) = record.field_at(path) {
            set_if_unset(config, path, alias.translate(value, path, field));
        }
    }
}

/// Sets the value at `path` unless there is one, and creates the records on the way.
fn set_if_unset(config: &mut Map<String, Value>, path: &[String], value: Value) {
    match path {
        [] => {}
        [name] => {
            let slot = config.entry(name.clone()).or_insert(Value::Null);
            if slot.is_null() {
                *slot = value;
            }
        }
        [name, rest @ ..] => {
            let inner = config
                .entry(name.clone())
                .or_insert_with(|| Value::Object(Map::new()));
            // An empty list can stand for an empty record, because Lua has one type for both.
            let is_record_unset = inner.is_null() || inner.as_array().is_some_and(Vec::is_empty);
            // Kong returns `redis_host: null` beside `redis: null`; this must not create a record.
            if is_record_unset && !value.is_null() {
                *inner = Value::Object(Map::new());
            }
            if let Some(inner) = inner.as_object_mut() {
                set_if_unset(inner, rest, value);
            }
        }
    }
}
