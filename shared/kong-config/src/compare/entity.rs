//! Two JSON forms of a plugin's configuration (an *entity* in Kong): the body that is sent to the
//! Admin API, and a normalized form in which the wanted and the live entity can be compared.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::resolve::ResolvedEntry;
use crate::canonical::{canonicalize, to_comparable};
use crate::schema::Schema;

/// The tag of all entities that kctl manages.
pub const TAG: &str = "kctl";

pub fn has_tag(entity: &Map<String, Value>) -> bool {
    string_set(entity, "tags").is_some_and(|tags| tags.contains(TAG))
}

/// The whole entity that Kong is to have. It repeats the fields of the `live` one that kctl does
/// not manage, such as Kong Enterprise's `condition`.
pub(super) fn build_body(
    wanted: &ResolvedEntry,
    id: &str,
    config: Map<String, Value>,
    live: Option<&Map<String, Value>>,
) -> Map<String, Value> {
    let entry = wanted.entry;
    let mut body = Map::new();
    let mut set = |name: &str, value: Value| body.insert(name.to_owned(), value);
    set("id", json!(id));
    set("name", json!(entry.name));
    if let Some(name) = &entry.instance_name {
        set("instance_name", json!(name));
    }
    for (part, id) in wanted.scope.parts() {
        set(part.as_str(), json!({ "id": id }));
    }
    set("enabled", json!(entry.enabled));
    set("config", Value::Object(config));
    if let Some(protocols) = &entry.protocols {
        set("protocols", json!(protocols));
    }
    let tags: BTreeSet<&str> = entry.tags.iter().map(String::as_str).chain([TAG]).collect();
    set("tags", json!(tags));
    if let Some(ordering) = &entry.ordering {
        set("ordering", ordering.clone());
    }

    let unmanaged_fields = entry.choose_unknown_fields(live);
    body.extend(unmanaged_fields);
    // Kong rejects even an empty `config` if the plugin's schema declares none.
    wanted.schema.drop_undeclared_config(&mut body);
    body
}

/// The form in which entities are compared, from a body or a row of Kong. Without a schema, the
/// configuration stays as it is.
pub(crate) fn comparable_form(entity: &Map<String, Value>, schema: Option<&Schema>) -> Value {
    build_form(entity, schema, to_comparable)
}

/// Like [`comparable_form`], with the values exactly as `entity` has them.
pub(crate) fn exact_form(entity: &Map<String, Value>, schema: Option<&Schema>) -> Value {
    build_form(entity, schema, canonicalize)
}

fn build_form(
    entity: &Map<String, Value>,
    schema: Option<&Schema>,
    normalize: fn(&Schema, &Map<String, Value>) -> Map<String, Value>,
) -> Value {
    let get = |name: &str| entity.get(name).cloned().unwrap_or(Value::Null);
    let config = match (get("config"), schema) {
        (Value::Object(config), Some(schema)) => Value::Object(normalize(schema, &config)),
        (Value::Null, Some(schema)) => Value::Object(normalize(schema, &Map::new())),
        (config, _) => config,
    };
    let protocols = match (string_set(entity, "protocols"), schema) {
        (None, Some(schema)) => json!(schema.protocols),
        (names, _) => json!(names),
    };
    json!({
        "enabled": entity.get("enabled").and_then(Value::as_bool).unwrap_or(true),
        "instance_name": get("instance_name"),
        "protocols": protocols,
        "tags": string_set(entity, "tags").unwrap_or_default(),
        "ordering": without_nulls(get("ordering")),
        "config": config,
    })
}

/// Whether both spell each field of the comparable form alike. That holds for most unchanged
/// entities, and is much quicker to tell than whether their forms are equal.
pub(super) fn is_written_alike(
    body: &Map<String, Value>,
    live: &Map<String, Value>,
    schema: &Schema,
) -> bool {
    let protocols = |entity| {
        string_set(entity, "protocols")
            .unwrap_or_else(|| schema.protocols.iter().map(String::as_str).collect())
    };
    let other_fields = ["enabled", "instance_name", "tags", "ordering", "config"];
    other_fields
        .into_iter()
        .all(|name| body.get(name) == live.get(name))
        && protocols(body) == protocols(live)
}

/// The comparable form of an entity that has only defaults. A creation or deletion is shown as
/// the difference from it.
pub(super) fn default_form(schema: Option<&Schema>) -> Value {
    comparable_form(&Map::from_iter([("tags".to_owned(), json!([TAG]))]), schema)
}

fn string_set<'a>(entity: &'a Map<String, Value>, field: &str) -> Option<BTreeSet<&'a str>> {
    Some(
        entity
            .get(field)?
            .as_array()?
            .iter()
            .filter_map(Value::as_str)
            .collect(),
    )
}

/// Drops null fields at any depth, and treats an object that is left empty as null.
///
/// Kong Enterprise returns `{"before": {"access": […]}, "after": null}` for an ordering that only
/// says `before`.
fn without_nulls(value: Value) -> Value {
    let Value::Object(map) = value else {
        return value;
    };
    let fields = map
        .into_iter()
        .map(|(name, value)| (name, without_nulls(value)));
    let map: Map<String, Value> = fields.filter(|(_, value)| !value.is_null()).collect();
    if map.is_empty() {
        Value::Null
    } else {
        Value::Object(map)
    }
}
