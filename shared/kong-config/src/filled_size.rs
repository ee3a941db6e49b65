//! Limits the size that a request's configurations get from the schemas that it brings.
//!
//! A comparison fills in defaults for each configuration and each item of a list. So a small
//! request with its own schema could take all memory of an agent.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use serde_json::Value;

use crate::deck::budget::Size;
use crate::exchange::{Assumptions, ConfigRequest};
use crate::schema::{FieldKind, RecordSchema, Schema, SchemaField};

/// Enough for 10,000 configurations of the largest plugins.
const MAX_BYTES: usize = 256 << 20;
/// What a value counts as, besides its text.
const BYTES_PER_VALUE: usize = 64;

/// # Errors
/// `RESOURCE_EXHAUSTED`.
pub fn check_filled_size(request: &ConfigRequest, assumptions: &Assumptions) -> Result<(), Fault> {
    if assumptions.schemas.is_empty() {
        return Ok(());
    }
    let schemas: BTreeMap<_, _> = assumptions
        .schemas
        .iter()
        .filter_map(|(plugin, json)| Some((plugin, Schema::parse(json).ok()?)))
        .collect();
    let mut budget = Budget(MAX_BYTES);
    // The agent also fills in each schema's defaults by themselves.
    let fits = schemas
        .values()
        .all(|schema| budget.charge_record(&schema.config, &Value::Null))
        && request.list_named().all(|entry| {
            let schema = schemas.get(&entry.name);
            schema
                .is_none_or(|schema| budget.charge_record(&schema.config, &entry.config.to_value()))
        });
    if fits {
        return Ok(());
    }
    let message = format!(
        "with the defaults of their schemas, the configurations may have {} MiB",
        MAX_BYTES >> 20
    );
    Err(Fault::new(Code::RESOURCE_EXHAUSTED, message)
        .hint("use smaller defaults, or shorter lists"))
}

/// The bytes that are left. Each method returns false once they do not suffice.
struct Budget(usize);

impl Budget {
    fn charge(&mut self, text_bytes: usize) -> bool {
        self.0 = self.0.saturating_sub(BYTES_PER_VALUE + text_bytes);
        self.0 > 0
    }

    fn charge_record(&mut self, record: &RecordSchema, given: &Value) -> bool {
        // The value of an old name is copied to each field that replaces it.
        let fit_aliases = record.aliases.iter().all(|(name, alias)| {
            self.charge(0)
                && alias.targets().iter().all(|path| {
                    let field = record.field_at(path).unwrap_or(&alias.field);
                    self.charge_field(field, &given[name])
                })
        });
        let mut fields = record.fields.iter();
        fit_aliases
            && fields.all(|(name, field)| {
                self.charge(name.len()) && self.charge_field(field, &given[name])
            })
    }

    /// Also charges for the default if a value is given, because some values mean "unset".
    fn charge_field(&mut self, field: &SchemaField, given: &Value) -> bool {
        let mut values = field.default.iter().chain([given]);
        values.all(|value| self.charge_value(field, value))
    }

    fn charge_value(&mut self, field: &SchemaField, value: &Value) -> bool {
        match (&field.kind, value) {
            (FieldKind::Record(record), _) => self.charge_record(record, value),
            (FieldKind::Array(item) | FieldKind::Set(item), Value::Array(list)) => list
                .iter()
                .all(|value| self.charge(0) && self.charge_field(item, value)),
            (FieldKind::Map(item), Value::Object(map)) => map
                .iter()
                .all(|(key, value)| self.charge(key.len()) && self.charge_field(item, value)),
            (_, Value::Null) => true,
            _ => self.charge(Size::of_json(value).values.saturating_sub(1) * BYTES_PER_VALUE),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{ConfigEntry, Scope};

    fn check(field: Value, value: Value) -> Result<(), Code> {
        let schema = json!({"fields": [{"config": {"type": "record", "fields": [{"a": field}]}}]});
        let entry = ConfigEntry {
            config: serde_json::from_value(json!({"a": value})).unwrap(),
            ..ConfigEntry::new("x".to_owned(), Scope::default())
        };
        let request = ConfigRequest {
            entries: vec![entry],
            ..ConfigRequest::default()
        };
        let assumptions = Assumptions {
            schemas: [("x".to_owned(), schema)].into(),
            ..Assumptions::default()
        };
        check_filled_size(&request, &assumptions).map_err(|fault| fault.code)
    }

    fn list_of(field: Value) -> Value {
        json!({"type": "array", "elements": {"type": "record", "fields": [{"a": field}]}})
    }

    #[test]
    fn a_default_counts_for_each_item_of_a_list() {
        let field = list_of(json!({"type": "string", "default": "d".repeat(100_000)}));
        let items = |count| Value::from(vec![json!({}); count]);
        assert_eq!(check(field.clone(), items(100)), Ok(()));
        assert_eq!(check(field, items(10_000)), Err(Code::RESOURCE_EXHAUSTED));
    }

    #[test]
    fn defaults_within_defaults_multiply() {
        let mut field = json!({"type": "string"});
        for _ in 0..10 {
            field = list_of(field);
            field["default"] = vec![json!({}); 100].into();
        }
        assert_eq!(check(field, Value::Null), Err(Code::RESOURCE_EXHAUSTED));
    }
}
