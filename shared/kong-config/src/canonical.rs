//! Brings a plugin's configuration to one form, whether a user wrote it or a Kong returned it.
//!
//! What Kong does to a configuration, and therefore what must not count as a difference:
//!
//! - It fills in defaults. A record that is missing starts from the record's own default, a record
//!   that is given does not.
//! - It keeps an explicit null instead of the default, except in a required field.
//! - An empty string is no value, unless the schema says `len_min: 0`: Kong rejects it, and returns
//!   an old one as null.
//! - It returns old names beside the new ones (see [`crate::schema::Alias`]).
//! - Sets have no duplicates, and `1.0` returns as `1`.
//! - An empty map can look like an empty list, because Lua has one type for both.
//!
//! The canonical form loses nothing, so it may be written to Kong. [`to_comparable`] also hides the
//! differences that have no meaning.

mod align;
mod minimal;
mod rename;
mod writable;

use std::collections::HashSet;

use serde_json::{Map, Number, Value};

pub use minimal::minimize;
pub(crate) use rename::{assume_translated, list_opaque_names};
pub use writable::build_writable;

use crate::edit::set_field;
use crate::schema::{FieldKind, RecordSchema, Schema, SchemaField};

/// The canonical form: every field of the schema with its value, fields that the schema does not
/// know dropped. Generated values that are missing stay null. Idempotent.
pub fn canonicalize(schema: &Schema, config: &Map<String, Value>) -> Map<String, Value> {
    canonical_record(&schema.config, config)
}

/// The canonical form with sorted sets and rounded fractions. Use it only to compare.
pub fn to_comparable(schema: &Schema, config: &Map<String, Value>) -> Map<String, Value> {
    let mut config = canonicalize(schema, config);
    blur_record(&schema.config, &mut config);
    config
}

fn blur_record(record: &RecordSchema, config: &mut Map<String, Value>) {
    for (name, value) in config {
        if let Some(field) = record.fields.get(name) {
            blur(field, value);
        }
    }
}

fn blur(field: &SchemaField, value: &mut Value) {
    match (&field.kind, value) {
        (FieldKind::Record(record), Value::Object(config)) => blur_record(record, config),
        (FieldKind::Map(inner), Value::Object(map)) => {
            map.values_mut().for_each(|value| blur(inner, value));
        }
        (FieldKind::Array(inner) | FieldKind::Set(inner), Value::Array(list)) => {
            list.iter_mut().for_each(|value| blur(inner, value));
            if matches!(field.kind, FieldKind::Set(_)) {
                list.sort_by_cached_key(order_in_set);
            }
        }
        (_, value) if value.is_f64() => *value = round_like_kong(value).into(),
        _ => {}
    }
}

/// Orders by the masked form first. A plan shows the order, and it must not tell a viewer how its
/// own element compares with a secret.
fn order_in_set(element: &Value) -> (String, String) {
    let mut masked = element.clone();
    crate::secret::mask_by_signs("", &mut masked);
    (masked.to_string(), element.to_string())
}

/// Kong's database keeps 14 digits of a number, and before 3.6 the Admin API shows no more.
pub(crate) fn round_like_kong(number: &Value) -> Option<f64> {
    format!("{:.13e}", number.as_f64()?).parse().ok()
}

/// Adds the defaults that Kong would add. Unlike [`canonicalize`], it adds no null, which could
/// keep Kong from generating a value.
pub fn add_defaults(schema: &Schema, config: &mut Map<String, Value>) {
    let complete = canonicalize(schema, config);
    add_missing(config, complete);
}

fn add_missing(given: &mut Map<String, Value>, complete: Map<String, Value>) {
    // An unknown name may be the deprecated name of a missing field, whose default would clash.
    if given.keys().any(|name| !complete.contains_key(name)) {
        return;
    }
    for (name, value) in complete {
        match value {
            Value::Null => {}
            Value::Object(fields) => {
                let record = given.entry(name).or_insert_with(|| Map::new().into());
                if let Value::Object(record) = record {
                    add_missing(record, fields);
                }
            }
            value => {
                given.entry(name).or_insert(value);
            }
        }
    }
}

/// The canonical form of a single field's value.
pub(crate) fn canonical_field(field: &SchemaField, given: &Value) -> Value {
    value_or_default(field, Some(given))
}

fn canonical_record(record: &RecordSchema, given: &Map<String, Value>) -> Map<String, Value> {
    let given = rename::apply_aliases(record, given);
    let mut config: Map<_, _> = record
        .fields
        .iter()
        .map(|(name, field)| (name.clone(), value_or_default(field, given.get(name))))
        .collect();
    // An old name that only Kong can translate takes the place of its targets.
    for (name, alias) in &record.aliases {
        if let Some(value) = given.get(name) {
            for path in alias.targets() {
                set_field(&mut config, path, None);
            }
            config.insert(name.clone(), value.clone());
        }
    }
    config
}

fn value_or_default(field: &SchemaField, given: Option<&Value>) -> Value {
    // An explicit null overrides the default, except in a required field.
    match given {
        Some(given) if !is_unset(field, given) => canonical_value(field, given),
        Some(_) if !field.required => Value::Null,
        _ => default_value(field),
    }
}

/// Whether Kong treats a value as not set.
pub(crate) fn is_unset(field: &SchemaField, value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => {
            text.is_empty() && field.kind == FieldKind::String && field.len_min != Some(0)
        }
        _ => false,
    }
}

/// The canonical value of a field that the user leaves out.
pub(crate) fn default_value(field: &SchemaField) -> Value {
    match (&field.default, &field.kind) {
        _ if field.is_generated() => Value::Null,
        (Some(default), _) => canonical_value(field, default),
        (None, FieldKind::Record(inner)) if field.required => {
            Value::Object(canonical_record(inner, &Map::new()))
        }
        _ => Value::Null,
    }
}

fn canonical_elements(element: &SchemaField, list: &[Value]) -> Vec<Value> {
    list.iter()
        .map(|value| canonical_value(element, value))
        .collect()
}

/// The canonical form of a value that is set.
fn canonical_value(field: &SchemaField, value: &Value) -> Value {
    match (&field.kind, value) {
        (FieldKind::Array(element), Value::Array(list)) => canonical_elements(element, list).into(),
        (FieldKind::Set(element), Value::Array(list)) => {
            let mut list = canonical_elements(element, list);
            let mut seen = HashSet::new();
            list.retain(|value| seen.insert(value.clone()));
            Value::Array(list)
        }
        (FieldKind::Array(_) | FieldKind::Set(_), Value::Object(map)) if map.is_empty() => {
            Value::Array(Vec::new())
        }
        (FieldKind::Map(values), Value::Object(map)) => map
            .iter()
            .map(|(key, value)| (key.clone(), canonical_value(values, value)))
            .collect(),
        (FieldKind::Map(_), Value::Array(list)) if list.is_empty() => Value::Object(Map::new()),
        (FieldKind::Record(inner), Value::Object(map)) => {
            Value::Object(canonical_record(inner, map))
        }
        (FieldKind::Record(inner), Value::Array(list)) if list.is_empty() => {
            Value::Object(canonical_record(inner, &Map::new()))
        }
        // In a value of unknown type, only the numbers have one form.
        (FieldKind::Any, Value::Array(list)) => canonical_elements(field, list).into(),
        (FieldKind::Any, Value::Object(map)) => map
            .iter()
            .map(|(key, value)| (key.clone(), canonical_value(field, value)))
            .collect(),
        (_, Value::Number(number)) => canonical_number(number),
        _ => value.clone(),
    }
}

/// Lua has one type for numbers, and Kong may write a long integer with an exponent.
fn canonical_number(number: &Number) -> Value {
    const INTEGER_LIMIT: f64 = 1e18;
    match number.as_f64() {
        Some(float) if number.is_f64() && float.fract() == 0.0 && float.abs() < INTEGER_LIMIT =>
        {
            #[expect(clippy::cast_possible_truncation, reason = "an integer below 10^18")]
            Value::from(float as i64)
        }
        _ => Value::Number(number.clone()),
    }
}

#[cfg(test)]
mod tests;
