//! The configuration to send to Kong.

use serde_json::{Map, Value};

use super::{align::align, is_unset, rename::renamed};
use crate::schema::{Field, Kind, Record, Schema};
use crate::secret::{contains_mask, is_masked};

/// What the user wrote, under present names, with two additions from the live configuration: values that Kong generates
/// and the user does not give, and values that the user's file masks. Kong fills in the defaults.
///
/// Fails with the paths of masked values that have no counterpart in Kong.
pub fn writable(
    schema: &Schema,
    wanted: &Map<String, Value>,
    live: Option<&Map<String, Value>>,
) -> Result<Map<String, Value>, Vec<String>> {
    let mut writer = Writer {
        missing: Vec::new(),
    };
    let config = writer.record(&schema.config, wanted, live, "config");
    if writer.missing.is_empty() {
        Ok(config)
    } else {
        Err(writer.missing)
    }
}

struct Writer {
    missing: Vec<String>,
}

impl Writer {
    fn record(
        &mut self,
        record: &Record,
        wanted: &Map<String, Value>,
        live: Option<&Map<String, Value>>,
        path: &str,
    ) -> Map<String, Value> {
        let live = |name: &str| {
            live.and_then(|live| live.get(name))
                .filter(|value| !value.is_null())
        };
        let mut config = Map::new();
        for (name, value) in renamed(record, wanted).iter() {
            let field = record.fields.get(name);
            let value = match field {
                // Kong rejects null in a required field, and stores it in a generated one.
                Some(field)
                    if is_unset(field, value) && (field.required || field.is_generated()) =>
                {
                    continue;
                }
                Some(field) if is_unset(field, value) => Value::Null,
                _ => self.value(field, value, live(name), &format!("{path}.{name}")),
            };
            config.insert(name.clone(), value);
        }
        for (name, field) in &record.fields {
            if !config.contains_key(name)
                && let Some(value) = self.generated(field, live(name), &format!("{path}.{name}"))
            {
                config.insert(name.clone(), value);
            }
        }
        config
    }

    /// The live value of a generated field, or of a record that holds one.
    fn generated(&mut self, field: &Field, live: Option<&Value>, path: &str) -> Option<Value> {
        match &field.kind {
            _ if field.is_generated() => live.cloned(),
            Kind::Record(inner) if field.required => {
                let default = field
                    .default
                    .as_ref()
                    .and_then(Value::as_object)
                    .cloned()
                    .unwrap_or_default();
                let config = self.record(inner, &default, live?.as_object(), path);
                (config != default).then_some(Value::Object(config))
            }
            _ => None,
        }
    }

    fn value(
        &mut self,
        field: Option<&Field>,
        value: &Value,
        live: Option<&Value>,
        path: &str,
    ) -> Value {
        if is_masked(value) {
            let Some(live) = live.filter(|live| !is_masked(live)) else {
                self.missing.push(path.to_owned());
                return Value::Null;
            };
            return self.value(field, live, None, path);
        }

        match (field.map(|field| &field.kind), value) {
            (Some(Kind::Record(inner)), Value::Object(wanted)) => {
                Value::Object(self.record(inner, wanted, live.and_then(Value::as_object), path))
            }
            (kind, Value::Object(wanted)) => {
                let values = if let Some(Kind::Map(values)) = kind {
                    Some(&**values)
                } else {
                    None
                };
                let live = live.and_then(Value::as_object);
                let pairs = wanted.iter().map(|(key, value)| {
                    let live = live.and_then(|live| live.get(key));
                    (
                        key.clone(),
                        self.value(values, value, live, &format!("{path}.{key}")),
                    )
                });
                pairs.collect()
            }
            (kind, Value::Array(wanted)) => {
                let any = Field::default();
                let element = if let Some(Kind::Array(element) | Kind::Set(element)) = kind {
                    element
                } else {
                    &any
                };
                let live = live
                    .and_then(Value::as_array)
                    .filter(|_| needs_live(element, value));
                let live = live.map_or_else(
                    || vec![None; wanted.len()],
                    |live| align(element, wanted, live),
                );
                let pairs = wanted.iter().zip(live).enumerate();
                pairs
                    .map(|(index, (value, live))| {
                        self.value(Some(element), value, live, &format!("{path}.{index}"))
                    })
                    .collect()
            }
            _ => value.clone(),
        }
    }
}

/// Whether a part of the list comes from Kong: a masked value, or a generated one that the user does not give.
fn needs_live(element: &Field, list: &Value) -> bool {
    contains_mask(list) || holds_generated(element)
}

fn holds_generated(field: &Field) -> bool {
    match &field.kind {
        Kind::Array(inner) | Kind::Set(inner) | Kind::Map(inner) => holds_generated(inner),
        Kind::Record(record) => record
            .fields
            .values()
            .any(|field| field.is_generated() || holds_generated(field)),
        _ => false,
    }
}
