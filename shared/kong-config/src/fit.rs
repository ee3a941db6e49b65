//! Fits a configuration to a release whose schema lacks some of its fields.
//!
//! kctl stores the whole configuration, and Kong gets the part that fits the running release. So an
//! undo to an older release loses no value: the value takes effect again once its field is back.
//!
//! - [`fit`] removes the values that a release has no fields for.
//! - [`carry_over`] keeps these values when a user edits the configuration meanwhile.
//! - [`find_losses`] lists them for the user.
//!
//! A [`RecordSchema`] has named fields, and `aliases`: old names that Kong still accepts.
//! [`canonicalize`] returns a value with all defaults filled in and no unknown fields.

use serde_json::{Map, Value};

use crate::canonical::{canonical_field, canonicalize, default_value, minimize};
use crate::schema::{FieldKind, RecordSchema, Schema, SchemaField};
use crate::secret::{Secrets, child_path, mask, mask_by_signs};

/// A value whose field the schema lacks.
#[derive(Clone, Debug, PartialEq)]
pub struct Dropped {
    /// Like `["config", "redis", "port"]`.
    pub path: Vec<String>,
    pub value: Value,
}

/// Removes the values whose fields the schema lacks, and returns them.
pub fn fit(schema: &Schema, config: &mut Map<String, Value>) -> Vec<Dropped> {
    fit_record(&schema.config, config, &["config".to_owned()])
}

/// Like [`fit`], for the `config` of a plugin entity that Kong is to get.
pub fn fit_entity(schema: &Schema, entity: &mut Value) -> Vec<Dropped> {
    let Value::Object(entity) = entity else {
        return Vec::new();
    };
    let config = entity.get_mut("config").and_then(Value::as_object_mut);
    let dropped = config.map(|config| fit(schema, config));
    schema.drop_undeclared_config(entity);
    dropped.unwrap_or_default()
}

fn fit_record(
    record: &RecordSchema,
    given: &mut Map<String, Value>,
    path: &[String],
) -> Vec<Dropped> {
    let mut dropped = Vec::new();
    given.retain(|name, value| {
        let path = child_path(path, name);
        if let Some(field) = record.fields.get(name) {
            dropped.extend(fit_value(field, value, &path));
            return true;
        }
        if record.aliases.contains_key(name) {
            return true;
        }
        dropped.push(Dropped {
            path,
            value: value.take(),
        });
        false
    });
    dropped
}

fn fit_value(field: &SchemaField, value: &mut Value, path: &[String]) -> Vec<Dropped> {
    match (&field.kind, value) {
        (FieldKind::Record(record), Value::Object(given)) => fit_record(record, given, path),
        (FieldKind::Map(inner), Value::Object(map)) => map
            .iter_mut()
            .flat_map(|(key, value)| fit_value(inner, value, &child_path(path, key)))
            .collect(),
        (FieldKind::Array(inner) | FieldKind::Set(inner), Value::Array(list)) => {
            let elements = list.iter_mut().enumerate();
            elements
                .flat_map(|(index, value)| {
                    fit_value(inner, value, &child_path(path, &index.to_string()))
                })
                .collect()
        }
        _ => Vec::new(),
    }
}

/// When `config` replaces `former`, copies the values whose fields the schema lacks into `config`.
pub fn carry_over(schema: &Schema, former: &Map<String, Value>, config: &mut Map<String, Value>) {
    carry_record(&schema.config, former, config);
}

fn carry_record(
    record: &RecordSchema,
    former: &Map<String, Value>,
    given: &mut Map<String, Value>,
) {
    for (name, old) in former {
        // An alias stands for a known field, so the user's edit decides its value.
        if record.aliases.contains_key(name) {
            continue;
        }
        let Some(field) = record.fields.get(name) else {
            // The schema lacks this field, so its value is carried over.
            given.entry(name).or_insert_with(|| old.clone());
            continue;
        };

        if let Some(new) = given.get_mut(name) {
            // A known field may have unknown ones nested in it.
            carry_value(field, old, new);
        } else if is_default_except_unknown_fields(field, old) {
            // `config set` leaves out a record whose known fields all have their defaults. The user
            // did not remove it, so its unknown fields must stay.
            given.insert(name.clone(), old.clone());
        }
    }
}

fn carry_value(field: &SchemaField, former: &Value, given: &mut Value) {
    match (&field.kind, former, given) {
        (FieldKind::Record(record), Value::Object(former), Value::Object(given)) => {
            carry_record(record, former, given)
        }
        (FieldKind::Map(inner), Value::Object(former), Value::Object(given)) => {
            for (key, new) in given {
                if let Some(old) = former.get(key) {
                    carry_value(inner, old, new);
                }
            }
        }
        (
            FieldKind::Array(element) | FieldKind::Set(element),
            Value::Array(former),
            Value::Array(given),
        ) => {
            carry_list(element, former, given);
        }
        _ => {}
    }
}

/// Pairs the elements whose known fields are equal, and carries values over within each pair.
/// Positions cannot pair them, because the user may have added or moved elements.
fn carry_list(element: &SchemaField, former: &[Value], given: &mut [Value]) {
    let mut unmatched: Vec<_> = former
        .iter()
        .map(|old| (canonical_field(element, old), old))
        .collect();
    for new in given {
        let canonical_new = canonical_field(element, new);
        let position = unmatched
            .iter()
            .position(|(canonical_old, _)| *canonical_old == canonical_new);
        if let Some(position) = position {
            let (_, old) = unmatched.remove(position);
            carry_value(element, old, new);
        }
    }
}

fn is_default_except_unknown_fields(field: &SchemaField, value: &Value) -> bool {
    let unknown_fields = fit_value(field, &mut value.clone(), &[]);
    !unknown_fields.is_empty() && canonical_field(field, value) == default_value(field)
}

/// Whether `to` lacks a field of `from`.
pub fn loses_fields(from: &RecordSchema, to: &RecordSchema) -> bool {
    from.fields
        .iter()
        .any(|(name, field)| match to.fields.get(name) {
            Some(counterpart) => loses_inner_fields(field, counterpart),
            None => true,
        })
}

fn loses_inner_fields(from: &SchemaField, to: &SchemaField) -> bool {
    match (&from.kind, &to.kind) {
        (FieldKind::Record(from), FieldKind::Record(to)) => loses_fields(from, to),
        (
            FieldKind::Array(from) | FieldKind::Set(from) | FieldKind::Map(from),
            FieldKind::Array(to) | FieldKind::Set(to) | FieldKind::Map(to),
        ) => loses_inner_fields(from, to),
        _ => false,
    }
}

/// A value that a configuration loses in a change of release, as people may see it.
#[derive(Clone, Debug, PartialEq)]
pub struct Loss {
    /// Like `config.redis.port`.
    pub path: String,
    /// Secrets are masked.
    pub value: Value,
    /// It is the field's default, so probably Kong has filled it in.
    pub is_default: bool,
}

/// What a configuration for the schema `from` loses with the schema `to`.
pub fn find_losses(from: &Schema, to: &Schema, config: &Map<String, Value>) -> Vec<Loss> {
    let secrets = Secrets::new(Some(from));
    // A lost value is a default if only the form with defaults has it.
    let mut without_defaults = minimize(from, config);
    let mut with_defaults = canonicalize(from, config);
    let non_default_losses = fit(to, &mut without_defaults);

    let mut losses = Vec::new();
    for Dropped { path, mut value } in fit(to, &mut with_defaults) {
        if value.is_null() {
            continue;
        }
        if secrets.overlaps_secret(&path) {
            mask(&mut value);
        }
        mask_by_signs(&path.join("."), &mut value);
        let is_default = non_default_losses.iter().all(|other| other.path != path);
        losses.push(Loss {
            path: path.join("."),
            value,
            is_default,
        });
    }
    losses
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::check::check;

    /// A schema whose records, at every depth, have `host` and the fields in `more`.
    fn schema(more: &[Value]) -> Schema {
        let own = [&[json!({"host": {"type": "string"}})], more].concat();
        let record = json!({"type": "record", "required": true, "fields": own});
        let nested = [
            json!({"redis": record}),
            json!({"list": {"type": "array", "elements": record}}),
            json!({"map": {"type": "map", "values": record}}),
        ];
        let fields = [&own[..], &nested].concat();
        Schema::parse(&json!({"fields": [{"config": {"type": "record", "fields": fields}}]}))
            .expect("a schema")
    }

    fn wide_schema() -> Schema {
        schema(&[
            json!({"extra": {"type": "integer", "default": 5}}),
            json!({"token": {"type": "string", "referenceable": true}}),
        ])
    }

    fn object(value: Value) -> Map<String, Value> {
        serde_json::from_value(value).expect("an object")
    }

    fn any_record() -> impl Strategy<Value = Value> {
        (prop::option::of("[ab]"), 4..7)
            .prop_map(|(host, extra)| json!({"host": host, "extra": extra}))
    }

    proptest! {
        #[test]
        fn values_survive_a_rewrite_under_a_release_that_lacks_their_fields(
            mut whole in any_record(),
            redis in any_record(),
            list in prop::collection::vec(any_record(), 0..4),
            map in prop::collection::btree_map("[xy]", any_record(), 0..3),
        ) {
            whole["redis"] = redis;
            whole["list"] = json!(list);
            whole["map"] = json!(map);
            let whole = object(whole);
            let narrow_schema = schema(&[]);

            let mut fitted = whole.clone();
            fit(&narrow_schema, &mut fitted);
            prop_assert_eq!(check(&narrow_schema, &fitted), []);
            prop_assert_eq!(
                canonicalize(&narrow_schema, &fitted),
                canonicalize(&narrow_schema, &whole)
            );

            let mut rewritten = minimize(&narrow_schema, &fitted);
            carry_over(&narrow_schema, &whole, &mut rewritten);
            prop_assert_eq!(
                canonicalize(&wide_schema(), &rewritten),
                canonicalize(&wide_schema(), &whole)
            );
        }
    }

    #[test]
    fn a_new_element_does_not_get_the_values_of_the_one_whose_place_it_takes() {
        let former = object(json!({"list": [{"host": "a", "token": "for-a"}]}));
        let mut config = object(json!({"list": [{"host": "b"}, {"host": "a"}]}));
        carry_over(&schema(&[]), &former, &mut config);
        assert_eq!(
            config["list"],
            json!([{"host": "b"}, {"host": "a", "token": "for-a"}])
        );
    }

    #[test]
    fn losses_mask_secrets_and_mark_defaults() {
        let found = find_losses(
            &wide_schema(),
            &schema(&[]),
            &object(json!({"extra": 7, "token": "hidden"})),
        );
        let shown = found
            .iter()
            .map(|loss| format!("{} {} {}", loss.path, loss.value, loss.is_default));
        assert_eq!(
            Vec::from_iter(shown),
            [
                "config.extra 7 false",
                "config.redis.extra 5 true",
                "config.token \"****\" false"
            ]
        );
    }
}
