//! Shortens a configuration to what a user would write: only values that differ from the defaults.

use serde_json::{Map, Value};

use super::{canonicalize, default_value};
use crate::schema::{FieldKind, RecordSchema, Schema, SchemaField};

/// The configuration without defaults. It has the same canonical form.
pub fn minimize(schema: &Schema, config: &Map<String, Value>) -> Map<String, Value> {
    minimize_record(&schema.config, &canonicalize(schema, config))
}

fn minimize_record(record: &RecordSchema, config: &Map<String, Value>) -> Map<String, Value> {
    let mut minimal = Map::new();
    for (name, field) in &record.fields {
        if let Some(value) = config.get(name)
            && *value != default_value(field)
        {
            minimal.insert(name.clone(), minimize_value(field, value));
        }
    }
    for name in record.aliases.keys() {
        minimal.extend(config.get(name).map(|value| (name.clone(), value.clone())));
    }
    minimal
}

fn minimize_value(field: &SchemaField, value: &Value) -> Value {
    match (&field.kind, value) {
        (FieldKind::Record(inner), Value::Object(map)) => {
            Value::Object(minimize_record(inner, map))
        }
        (FieldKind::Array(inner) | FieldKind::Set(inner), Value::Array(list)) => list
            .iter()
            .map(|value| minimize_value(inner, value))
            .collect(),
        (FieldKind::Map(values), Value::Object(map)) => map
            .iter()
            .map(|(key, value)| (key.clone(), minimize_value(values, value)))
            .collect(),
        _ => value.clone(),
    }
}
