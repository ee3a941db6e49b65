//! Generates random plugin configurations ([`ConfigEntry`]) for the property tests. Their values
//! follow the schemas in `testdata/schemas.json`. Names and values come from small pools, so that
//! two generated sets often overlap.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde_json::{Map, Value, json};

use super::{named_fields, replacement_path, schema_field};
use crate::entry::ConfigEntry;
use crate::scope::{Id, Object, Scope, ScopeObjects, ScopeRoute};

const OBJECTS: [&str; 3] = ["a", "b", "c"];

/// Services, routes and consumers `a` to `c`. The id of `a` is `a-id`.
pub(crate) fn objects() -> ScopeObjects {
    let object = |name: &str| Object {
        id: format!("{name}-id"),
        name: Some(name.to_owned()),
        custom_id: None,
    };
    let route = |name: &str| ScopeRoute {
        id: format!("{name}-id"),
        name: Some(name.to_owned()),
        service: Some(Id {
            id: "a-id".to_owned(),
        }),
        protocols: ["http", "https"].map(str::to_owned).into(),
    };
    ScopeObjects {
        services: OBJECTS.map(object).into(),
        routes: OBJECTS.map(route).into(),
        consumers: OBJECTS.map(object).into(),
        consumer_groups: Vec::new(),
    }
}

/// Generates entries that one Kong could have together. In two such sets, the same id or instance
/// name often belongs to different entries.
pub(crate) fn entries(schemas: &BTreeMap<String, Value>) -> BoxedStrategy<Vec<ConfigEntry>> {
    let entry = proptest::strategy::Union::new(
        schemas
            .iter()
            .map(|(name, schema)| any_entry(name.clone(), schema)),
    );
    vec(entry, 0..12).prop_map(without_conflicts).boxed()
}

fn any_entry(name: String, schema: &Value) -> BoxedStrategy<ConfigEntry> {
    let config = schema_field(schema, "config");
    let tags = proptest::collection::btree_set(proptest::sample::select(&["x", "y y"][..]), 0..2);
    let id = proptest::option::of(0..8_u8);
    let instance = proptest::option::of(0..6_u8);
    let enabled = proptest::bool::weighted(0.8);
    let identity = (any_scope(schema), id, instance);

    (identity, any_record(config.unwrap()), enabled, tags)
        .prop_map(
            move |((scope, id, instance), config, enabled, tags)| ConfigEntry {
                name: name.clone(),
                id: id.map(|id| format!("00000000-0000-4000-8000-00000000000{id}")),
                scope,
                instance_name: instance.map(|number| format!("name-{number}")),
                config: config.into(),
                enabled,
                protocols: None,
                tags: tags.into_iter().map(str::to_owned).collect(),
                ordering: None,
                unknown_fields: None,
            },
        )
        .boxed()
}

fn any_scope(schema: &Value) -> BoxedStrategy<Scope> {
    // These schemas mention `consumer` only to forbid it.
    // So a plugin takes a consumer if its schema lacks the field.
    let takes_consumer = schema_field(schema, "consumer").is_none();
    let object = || proptest::option::weighted(0.4, proptest::sample::select(&OBJECTS[..]));
    (object(), object(), object())
        .prop_map(move |(service, route, consumer)| Scope {
            service: service.map(str::to_owned),
            route: route.map(str::to_owned),
            consumer: if takes_consumer {
                consumer.map(str::to_owned)
            } else {
                None
            },
            consumer_group: None,
        })
        .boxed()
}

/// Drops repeated scopes, ids and instance names, which Kong would reject.
fn without_conflicts(mut entries: Vec<ConfigEntry>) -> Vec<ConfigEntry> {
    let mut scopes = BTreeSet::new();
    let mut ids = BTreeSet::new();
    let mut names = BTreeSet::new();
    entries.retain(|entry| scopes.insert((entry.name.clone(), entry.scope.clone())));
    for entry in &mut entries {
        clear_if_taken(&mut entry.id, &mut ids);
        clear_if_taken(&mut entry.instance_name, &mut names);
    }
    entries
}

fn clear_if_taken(field: &mut Option<String>, taken_values: &mut BTreeSet<String>) {
    let Some(value) = field.clone() else { return };
    let is_first_use = taken_values.insert(value);
    if !is_first_use {
        *field = None;
    }
}

/// Generates a record that has some of the schema's fields, under their current or old names.
fn any_record(schema: &Value) -> BoxedStrategy<Map<String, Value>> {
    let mut fields: Vec<BoxedStrategy<Option<(String, Value)>>> = Vec::new();
    for (name, field) in
        named_fields(schema, "fields").chain(named_fields(schema, "shorthand_fields"))
    {
        let name = name.to_owned();
        let null_weight = if field["required"] == true { 0 } else { 1 };
        let value = prop_oneof![null_weight => Just(Value::Null), 4 => any_value(field)];
        fields.push(
            proptest::option::weighted(0.4, value.prop_map(move |value| (name.clone(), value)))
                .boxed(),
        );
    }

    let aliases: Vec<(String, Vec<String>)> = named_fields(schema, "shorthand_fields")
        .map(|(name, alias)| (name.to_owned(), replacement_path(alias)))
        .collect();
    fields
        .prop_map(move |fields| {
            let record = fields.into_iter().flatten().collect();
            without_duplicate_old_names(record, &aliases)
        })
        .boxed()
}

/// Removes a field's old name if the record also has the new one, because Kong rejects different
/// values under the two. `aliases` has pairs such as `("redis_host", ["redis", "host"])`.
fn without_duplicate_old_names(
    mut record: Map<String, Value>,
    aliases: &[(String, Vec<String>)],
) -> Map<String, Value> {
    for (old_name, new_path) in aliases {
        // In the test schemas, every new path has two parts.
        let new_value = record
            .get(&new_path[0])
            .and_then(|inner| inner.get(&new_path[1]));
        if new_value.is_some() {
            record.remove(old_name);
        }
    }
    record
}

/// Includes the spellings that Kong normalizes: `""`, `2.0`, and `{}` for an empty list.
fn any_value(field: &Value) -> BoxedStrategy<Value> {
    match field["type"].as_str().unwrap() {
        "string" => prop_oneof![
            Just(json!("")),
            Just(json!("{vault://env/secret}")),
            "[a-c]{1,2}".prop_map(Value::from)
        ]
        .boxed(),
        "integer" => prop_oneof![
            (0..3_i64).prop_map(Value::from),
            (0..3_u8).prop_map(|n| json!(f64::from(n)))
        ]
        .boxed(),
        "number" => prop_oneof![
            (0..3_i64).prop_map(Value::from),
            Just(json!(0.5)),
            Just(json!(2.0))
        ]
        .boxed(),
        "boolean" => any::<bool>().prop_map(Value::from).boxed(),
        "array" | "set" => {
            let elements = vec(
                any_value(&field["elements"]).prop_filter("Kong rejects it", |value| value != ""),
                0..4,
            );
            prop_oneof![1 => Just(json!({})), 6 => elements.prop_map(Value::from)].boxed()
        }
        "map" => {
            let values =
                any_value(&field["values"]).prop_filter("Kong rejects it", |value| value != "");
            let pairs = btree_map("[a-c]", values, 0..3);
            let map = |pairs: BTreeMap<String, Value>| Value::Object(pairs.into_iter().collect());
            prop_oneof![1 => Just(json!([])), 6 => pairs.prop_map(map)].boxed()
        }
        "record" => any_record(field).prop_map(Value::Object).boxed(),
        other => panic!("the test schemas have no type {other}"),
    }
}
