//! Finds the defaults that a cached configuration lacks. Kong caches a configuration from
//! `POST /config` or from a control plane in LMDB, where it survives a reload.
//!
//! Kong fills in defaults when it stores such a configuration. When it reads one, it fills in only
//! those of required fields. So the default of a new optional field comes late: the plugin reads
//! `nil` there until Kong receives its next configuration.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::canonical::{canonical_field, default_value};
use crate::schema::{FieldKind, RecordSchema, Schema, SchemaField};

/// The paths of the defaults that the `coming` release would miss in `config`, which Kong has
/// stored under the `running` release. In a path, `*` stands for any element of a list or map.
pub fn find(
    running: Option<&Schema>,
    coming: &Schema,
    config: &Map<String, Value>,
) -> BTreeSet<String> {
    fill(running, coming, &mut config.clone())
}

/// Like [`find`], but also writes these defaults into `config`.
pub fn fill(
    running: Option<&Schema>,
    coming: &Schema,
    config: &mut Map<String, Value>,
) -> BTreeSet<String> {
    let running = running.map(|schema| &schema.config);
    let default = |field: &SchemaField| read_in_place_of_default(field).and(field.default.clone());
    replace_in_record(running, &coming.config, config, "config", default)
}

/// Sets the late defaults in `config` to what the plugin would read from the cache, mostly null. A
/// Kong that loads the result from a file then behaves like one that has only reloaded.
pub fn unset(schema: &Schema, config: &mut Map<String, Value>) {
    replace_in_record(
        None,
        &schema.config,
        config,
        "config",
        read_in_place_of_default,
    );
}

/// The value to write for a field that the cache lacks; `None` if its default is not late.
type Replacement = fn(&SchemaField) -> Option<Value>;

/// Writes a value into `given` for each late default, and returns their paths.
fn replace_in_record(
    running: Option<&RecordSchema>,
    coming: &RecordSchema,
    given: &mut Map<String, Value>,
    path: &str,
    replacement: Replacement,
) -> BTreeSet<String> {
    let mut late = BTreeSet::new();
    for (name, field) in &coming.fields {
        let path = format!("{path}.{name}");
        let former = running.and_then(|record| record.fields.get(name));
        if let Some(value) = given.get_mut(name).filter(|value| !value.is_null()) {
            late.extend(replace_in_value(former, field, value, &path, replacement));
            continue;
        }
        // The field has no value. If the running release has a default for it, Kong would have
        // stored that. So the user has set it to null on purpose, and no default is missing.
        let was_unset_by_user = former.is_some_and(|former| former.default.is_some());
        if !was_unset_by_user && let Some(value) = replacement(field) {
            given.insert(name.clone(), value);
            late.insert(path);
        }
    }
    late
}

/// Descends into the records within `value`. `former` is its field in the running release.
fn replace_in_value(
    former: Option<&SchemaField>,
    field: &SchemaField,
    value: &mut Value,
    path: &str,
    replacement: Replacement,
) -> BTreeSet<String> {
    let former = former.map(|former| &former.kind);
    let (element, values): (_, Vec<_>) = match (&field.kind, value) {
        (FieldKind::Record(record), Value::Object(given)) => {
            let running = match former {
                Some(FieldKind::Record(record)) => Some(record),
                _ => None,
            };
            return replace_in_record(running, record, given, path, replacement);
        }
        (FieldKind::Map(element), Value::Object(map)) => (element, map.values_mut().collect()),
        (FieldKind::Array(element) | FieldKind::Set(element), Value::Array(list)) => {
            (element, list.iter_mut().collect())
        }
        _ => return BTreeSet::new(),
    };
    let former_element = match former {
        Some(FieldKind::Array(element) | FieldKind::Set(element) | FieldKind::Map(element)) => {
            Some(&**element)
        }
        _ => None,
    };
    let path = format!("{path}.*");
    values
        .into_iter()
        .flat_map(|value| replace_in_value(former_element, element, value, &path, replacement))
        .collect()
}

/// What the plugin reads instead of the default, for a field that the cache lacks. Returns `None`
/// if the field has no default, or if Kong fills the default in when it reads the cache.
fn read_in_place_of_default(field: &SchemaField) -> Option<Value> {
    field.default.as_ref()?;
    if !field.required {
        return Some(Value::Null);
    }
    // A required record gets the defaults of its fields, but not its own default.
    let empty = Value::Object(Map::new());
    let is_record = matches!(field.kind, FieldKind::Record(_));
    (is_record && canonical_field(field, &empty) != default_value(field)).then_some(empty)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn schema(fields: Value) -> Schema {
        Schema::parse(&json!({"fields": [{"config": {"type": "record", "fields": fields}}]}))
            .unwrap()
    }

    fn find_paths(running: Value, coming: Value, config: Value) -> Vec<String> {
        let config = config.as_object().unwrap();
        Vec::from_iter(find(Some(&schema(running)), &schema(coming), config))
    }

    #[test]
    fn only_the_default_of_an_optional_field_is_late() {
        let coming = json!({
            "optional": {"type": "boolean", "default": false},
            "required": {"type": "string", "default": "a", "required": true},
            "plain": {"type": "string"},
        });
        assert_eq!(
            find_paths(json!({}), coming, json!({})),
            ["config.optional"]
        );
    }

    #[test]
    fn a_kept_value_and_a_users_null_are_not_late() {
        let with_default = json!({"suffix": {"type": "string", "default": "a"}});
        let kept = json!({"suffix": "a"});
        assert!(find_paths(json!({}), with_default.clone(), kept).is_empty());
        assert!(find_paths(with_default.clone(), with_default, json!({})).is_empty());
    }

    #[test]
    fn a_first_default_of_an_existing_field_is_late() {
        let running = json!({"suffix": {"type": "string"}});
        let coming = json!({"suffix": {"type": "string", "default": "a"}});
        assert_eq!(
            find_paths(running, coming, json!({"suffix": null})),
            ["config.suffix"]
        );
    }

    #[test]
    fn a_default_is_late_in_each_stored_record_but_not_in_a_new_one() {
        let record = json!({"type": "record", "required": true, "fields": {
            "port": {"type": "integer", "default": 1},
        }});
        let coming = json!({
            "stored": record,
            "new": record,
            "list": {"type": "array", "elements": record},
            "map": {"type": "map", "values": record},
            "empty": {"type": "array", "elements": record},
        });
        let config = json!({"stored": {}, "list": [{}, {}], "map": {"a": {}}, "empty": []});
        assert_eq!(
            find_paths(json!({}), coming, config),
            [
                "config.list.*.port",
                "config.map.*.port",
                "config.stored.port"
            ]
        );
    }

    #[test]
    fn an_unset_configuration_has_what_kong_reads_from_its_cache() {
        let coming = schema(json!({
            "suffix": {"type": "string", "default": "a"},
            "redis": {"type": "record", "required": true, "default": {"port": 2}, "fields": {
                "port": {"type": "integer"},
            }},
        }));
        let mut config = Map::new();
        unset(&coming, &mut config);
        assert_eq!(Value::from(config), json!({"suffix": null, "redis": {}}));
    }
}
