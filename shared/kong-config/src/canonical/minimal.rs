//! The shortest text with the same meaning.

use serde_json::{Map, Value};

use super::{canonical, default};
use crate::schema::{Field, Kind, Record, Schema};

/// The configuration without defaults and old names. It has the same canonical form.
pub fn minimal(schema: &Schema, config: &Map<String, Value>) -> Map<String, Value> {
    record(&schema.config, &canonical(schema, config))
}

fn record(record: &Record, config: &Map<String, Value>) -> Map<String, Value> {
    let fields = record
        .fields
        .iter()
        .filter_map(|(name, field)| Some((name, field, config.get(name)?)));
    let special = fields.filter(|(_, field, value)| **value != default(field));
    special
        .map(|(name, field, value)| (name.clone(), shortened(field, value)))
        .collect()
}

fn shortened(field: &Field, value: &Value) -> Value {
    match (&field.kind, value) {
        (Kind::Record(inner), Value::Object(map)) => Value::Object(record(inner, map)),
        (Kind::Array(inner) | Kind::Set(inner), Value::Array(list)) => {
            list.iter().map(|value| shortened(inner, value)).collect()
        }
        (Kind::Map(values), Value::Object(map)) => map
            .iter()
            .map(|(key, value)| (key.clone(), shortened(values, value)))
            .collect(),
        _ => value.clone(),
    }
}
