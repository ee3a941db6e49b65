//! Builds the `config` to send to Kong from the user's (`wanted`) and Kong's current one (`live`).
//!
//! A write replaces the whole configuration. So two kinds of values must be copied from `live`:
//! secrets that the user's file masks (`****`), and values that Kong would otherwise generate anew.

use serde_json::{Map, Value};

use super::{align::align, is_unset, rename::apply_aliases};
use crate::schema::{FieldKind, RecordSchema, Schema, SchemaField};
use crate::secret::{contains_mask, is_masked, stands_for};

/// Builds the configuration to write. It has the user's values, with deprecated field names
/// replaced by current ones, and the masked and generated values from `live`. Kong fills in the
/// defaults, except that of a record which has to be sent for a generated value in it.
///
/// Fails with the paths of masked values that have no counterpart in Kong.
pub fn build_writable(
    schema: &Schema,
    wanted: &Map<String, Value>,
    live: Option<&Map<String, Value>>,
) -> Result<Map<String, Value>, Vec<String>> {
    let mut builder = ConfigBuilder::default();
    let config = builder.build_record(&schema.config, wanted, live, "config");
    if builder.unresolved_masks.is_empty() {
        Ok(config)
    } else {
        Err(builder.unresolved_masks)
    }
}

#[derive(Default)]
struct ConfigBuilder {
    /// The paths of masked values for which Kong has no value.
    unresolved_masks: Vec<String>,
}

impl ConfigBuilder {
    fn build_record(
        &mut self,
        record: &RecordSchema,
        wanted: &Map<String, Value>,
        live: Option<&Map<String, Value>>,
        path: &str,
    ) -> Map<String, Value> {
        let live_value_of = |name: &str| {
            live.and_then(|live| live.get(name))
                .filter(|value| !value.is_null())
        };
        let mut config = Map::new();
        for (name, value) in apply_aliases(record, wanted).iter() {
            let field = record.fields.get(name);
            if let Some(field) = field
                && is_unset(field, value)
            {
                if accepts_null(field) {
                    config.insert(name.clone(), Value::Null);
                }
                continue;
            }
            let path = format!("{path}.{name}");
            let value = self.build_value(field, value, live_value_of(name), &path);
            config.insert(name.clone(), value);
        }

        // Keep the generated values that the user does not give.
        for (name, field) in &record.fields {
            if !config.contains_key(name)
                && let Some(value) =
                    self.copy_generated(field, live_value_of(name), &format!("{path}.{name}"))
            {
                config.insert(name.clone(), value);
            }
        }
        config
    }

    /// The live value of a generated field, or of a record that holds one.
    fn copy_generated(
        &mut self,
        field: &SchemaField,
        live: Option<&Value>,
        path: &str,
    ) -> Option<Value> {
        let live = live?;
        if field.is_generated() {
            return Some(live.clone());
        }
        let FieldKind::Record(record) = &field.kind else {
            return None;
        };
        // Kong leaves a missing optional record out, so it generates nothing in it.
        if !field.required {
            return None;
        }

        // Kong creates a missing required record from its default, with newly generated values.
        // So send that default with the live generated values added, if there are any.
        let default = match &field.default {
            Some(Value::Object(default)) => default.clone(),
            _ => Map::new(),
        };
        let config = self.build_record(record, &default, live.as_object(), path);
        let has_generated_values = config != default;
        has_generated_values.then_some(Value::Object(config))
    }

    /// Copies one wanted value with its masks replaced. `field` is `None` if the schema lacks it.
    fn build_value(
        &mut self,
        field: Option<&SchemaField>,
        value: &Value,
        live: Option<&Value>,
        path: &str,
    ) -> Value {
        if is_masked(value) {
            let Some(live) = live.filter(|live| !is_masked(live)) else {
                self.unresolved_masks.push(path.to_owned());
                return Value::Null;
            };
            // Continue as if the user had written Kong's value, which needs no further look-up.
            return self.build_value(field, live, None, path);
        }
        // A text with a mask in it.
        if let Some(live) = live.filter(|live| stands_for(value, live)) {
            return live.clone();
        }

        match (field.map(|field| &field.kind), value) {
            (Some(FieldKind::Record(inner)), Value::Object(wanted)) => Value::Object(
                self.build_record(inner, wanted, live.and_then(Value::as_object), path),
            ),
            (kind, Value::Object(wanted)) => self.build_map(kind, wanted, live, path),
            (kind, Value::Array(wanted)) => self.build_list(kind, wanted, live, path),
            _ => value.clone(),
        }
    }

    fn build_map(
        &mut self,
        kind: Option<&FieldKind>,
        wanted: &Map<String, Value>,
        live: Option<&Value>,
        path: &str,
    ) -> Value {
        let value_field = match kind {
            Some(FieldKind::Map(field)) => Some(field.as_ref()),
            _ => None,
        };
        let mut map = Map::new();
        for (key, value) in wanted {
            let live_value = live.and_then(|live| live.get(key));
            let value = self.build_value(value_field, value, live_value, &format!("{path}.{key}"));
            map.insert(key.clone(), value);
        }
        Value::Object(map)
    }

    fn build_list(
        &mut self,
        kind: Option<&FieldKind>,
        wanted: &[Value],
        live: Option<&Value>,
        path: &str,
    ) -> Value {
        let untyped = SchemaField::default();
        let element = match kind {
            Some(FieldKind::Array(element) | FieldKind::Set(element)) => element,
            _ => &untyped,
        };
        // The user may have reordered the list, so find the live element for each wanted one.
        let counterparts = match live {
            Some(Value::Array(live)) if needs_live(element, wanted) => align(element, wanted, live),
            _ => vec![None; wanted.len()],
        };
        wanted
            .iter()
            .enumerate()
            .map(|(index, value)| {
                self.build_value(
                    Some(element),
                    value,
                    counterparts[index],
                    &format!("{path}.{index}"),
                )
            })
            .collect()
    }
}

/// Whether an unset field is sent as null. Otherwise it is left out: Kong rejects null in a
/// required field, and would store null instead of generating a value.
fn accepts_null(field: &SchemaField) -> bool {
    !field.required && !field.is_generated()
}

/// Whether a part of the list comes from Kong: a masked value, or a generated one that the user
/// does not give.
fn needs_live(element: &SchemaField, list: &[Value]) -> bool {
    list.iter().any(contains_mask) || has_generated_field(element)
}

fn has_generated_field(field: &SchemaField) -> bool {
    match &field.kind {
        FieldKind::Array(inner) | FieldKind::Set(inner) | FieldKind::Map(inner) => {
            has_generated_field(inner)
        }
        FieldKind::Record(record) => record
            .fields
            .values()
            .any(|field| field.is_generated() || has_generated_field(field)),
        _ => false,
    }
}
