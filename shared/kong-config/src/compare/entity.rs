//! A plugin entity as the body of a request, and in the form in which entities are compared.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::resolve::ResolvedEntry;
use crate::canonical::canonical;
use crate::schema::Schema;

/// The tag of all entities that kctl manages.
pub const TAG: &str = "kctl";

pub fn has_tag(entity: &Map<String, Value>) -> bool {
    names(entity, "tags").is_some_and(|tags| tags.contains(TAG))
}

/// Fields of an entity that an [`Entry`](crate::Entry) decides, and those that Kong sets itself.
const KNOWN: [&str; 16] = [
    "id",
    "name",
    "config",
    "enabled",
    "protocols",
    "tags",
    "instance_name",
    "ordering",
    "service",
    "route",
    "consumer",
    "consumer_group",
    "created_at",
    "updated_at",
    "ws_id",
    "run_on",
];

/// The body for `PUT /plugins/ID`. PUT replaces the whole entity, so fields of `live` that an entry cannot describe
/// (Enterprise's `partials` and `condition`) are kept.
pub(super) fn body(
    claim: &ResolvedEntry,
    id: &str,
    config: Map<String, Value>,
    live: Option<&Map<String, Value>>,
) -> Map<String, Value> {
    let entry = claim.entry;
    let mut body = Map::new();
    let mut set = |name: &str, value: Value| body.insert(name.to_owned(), value);
    set("id", json!(id));
    set("name", json!(entry.name));
    if let Some(name) = &entry.instance_name {
        set("instance_name", json!(name));
    }
    for (part, id) in claim.scope.parts() {
        set(part.as_str(), json!({ "id": id }));
    }
    set("enabled", json!(entry.enabled));
    set("config", Value::Object(config));
    if let Some(protocols) = &entry.protocols {
        set("protocols", json!(protocols));
    }
    set(
        "tags",
        json!(
            entry
                .tags
                .iter()
                .map(String::as_str)
                .chain([TAG])
                .collect::<BTreeSet<_>>()
        ),
    );
    if let Some(ordering) = &entry.ordering {
        set("ordering", ordering.clone());
    }
    let kept = live.into_iter().flatten();
    for (name, value) in
        kept.filter(|(name, value)| !KNOWN.contains(&name.as_str()) && !value.is_null())
    {
        set(name, value.clone());
    }
    body
}

/// The form in which entities are compared, from a body or a row of Kong. Without a schema, the configuration stays as
/// it is.
pub(super) fn form(entity: &Map<String, Value>, schema: Option<&Schema>) -> Value {
    let get = |name: &str| entity.get(name).cloned().unwrap_or(Value::Null);
    let config = match (get("config"), schema) {
        (Value::Object(config), Some(schema)) => Value::Object(canonical(schema, &config)),
        (Value::Null, Some(schema)) => Value::Object(canonical(schema, &Map::new())),
        (config, _) => config,
    };
    let protocols = match (names(entity, "protocols"), schema) {
        (None, Some(schema)) => json!(schema.protocols),
        (names, _) => json!(names),
    };
    json!({
        "enabled": entity.get("enabled").and_then(Value::as_bool).unwrap_or(true),
        "instance_name": get("instance_name"),
        "protocols": protocols,
        "tags": names(entity, "tags").unwrap_or_default(),
        "ordering": without_nulls(get("ordering")),
        "config": config,
    })
}

/// A new entity of which the user said nothing, to show what is special about one that is created or deleted.
pub(super) fn blank(schema: Option<&Schema>) -> Value {
    form(&Map::from_iter([("tags".to_owned(), json!([TAG]))]), schema)
}

fn names<'a>(entity: &'a Map<String, Value>, field: &str) -> Option<BTreeSet<&'a str>> {
    Some(
        entity
            .get(field)?
            .as_array()?
            .iter()
            .filter_map(Value::as_str)
            .collect(),
    )
}

/// Kong Enterprise returns `{"before": {"access": […]}, "after": null}` for an ordering that only says `before`.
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
