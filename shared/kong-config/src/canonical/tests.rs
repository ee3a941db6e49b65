//! Tests which configurations count as equal, and which body is sent to Kong.
//!
//! The schemas and their defaults are in `testdata/schemas.json`. `shapes` is an invented plugin
//! with lists, maps and nested records.

use serde_json::json;

use super::*;
use crate::fake::Kong;

fn schema(plugin: &str) -> Schema {
    Schema::parse(&Kong::new().schemas[plugin]).unwrap()
}

fn object(value: Value) -> Map<String, Value> {
    value.as_object().unwrap().clone()
}

/// The comparable form of a configuration, without nulls.
fn canonical_form(plugin: &str, config: Value) -> Value {
    let mut canonical_form = to_comparable(&schema(plugin), &object(config));
    canonical_form.retain(|_, value| !value.is_null());
    Value::Object(canonical_form)
}

fn assert_equivalent(plugin: &str, one: Value, other: Value) {
    assert_eq!(canonical_form(plugin, one), canonical_form(plugin, other));
}

#[test]
fn defaults_are_filled_in() {
    let redis =
        json!({"host": null, "port": 6379, "username": null, "password": null, "ssl": false});
    let filled = json!({
        "minute": 5, "limit_by": "consumer", "fault_tolerant": true, "error_code": 429,
        "sync_rate": -1, "redis": redis
    });
    assert_eq!(
        canonical_form("rate-limiting", json!({"minute": 5})),
        filled
    );
}

#[test]
fn an_explicit_null_differs_from_the_default_unless_the_field_is_required() {
    assert_eq!(
        canonical_form("rate-limiting", json!({"error_code": null})).get("error_code"),
        None
    );
    assert_equivalent("rate-limiting", json!({"sync_rate": null}), json!({}));
}

#[test]
fn a_records_default_applies_only_if_the_record_is_missing() {
    // The record `queue` defaults to a batch size of 200, but the field itself to 1.
    let without_queue = canonical_form("shapes", json!({}));
    assert_eq!(without_queue["queue"]["max_batch_size"], 200);

    let with_queue = canonical_form("shapes", json!({"queue": {"max_retry_time": 1}}));
    assert_eq!(with_queue["queue"]["max_batch_size"], 1);
}

#[test]
fn an_optional_record_is_filled_only_if_it_is_given() {
    assert_eq!(canonical_form("shapes", json!({})).get("account"), None);
    assert_eq!(
        canonical_form("shapes", json!({"account": {}}))["account"],
        json!({"key_id": null, "key_set": "acme"})
    );
}

#[test]
fn old_names_stand_for_the_new_ones() {
    let new = json!({"redis": {"host": "r", "port": 1}});
    assert_equivalent(
        "rate-limiting",
        json!({"redis_host": "r", "redis_port": 1}),
        new.clone(),
    );
    assert_equivalent(
        "rate-limiting",
        json!({"redis_host": "old", "redis": {"host": "r"}, "redis_port": 1}),
        new,
    );
    // Kong returns both names, also if they are null.
    assert_equivalent(
        "rate-limiting",
        json!({"redis_host": null, "redis": {"host": "r"}}),
        json!({"redis": {"host": "r"}}),
    );
}

#[test]
fn an_empty_string_is_null_unless_the_schema_allows_it() {
    assert_equivalent("rate-limiting", json!({"header_name": ""}), json!({}));
    assert_eq!(canonical_form("shapes", json!({"text": ""}))["text"], "");
}

#[test]
fn order_matters_in_arrays_but_not_in_sets() {
    assert_equivalent(
        "shapes",
        json!({"methods": ["b", "a", "b"]}),
        json!({"methods": ["a", "b"]}),
    );
    assert_ne!(
        canonical_form("shapes", json!({"paths": ["b", "a"]})),
        canonical_form("shapes", json!({"paths": ["a", "b"]}))
    );
}

#[test]
fn numbers_and_empty_collections_have_one_form() {
    assert_equivalent(
        "rate-limiting",
        json!({"minute": 5.0}),
        json!({"minute": 5}),
    );
    // What Kong 3.9.1 returned for the first one.
    assert_equivalent(
        "rate-limiting",
        json!({"sync_rate": 446.3333333333333}),
        json!({"sync_rate": 446.33333333333}),
    );
    assert_equivalent(
        "rate-limiting",
        json!({"minute": 1_234_567_890_123_500_i64}),
        json!({"minute": 1.234_567_890_123_5e15}),
    );
    assert_equivalent(
        "shapes",
        json!({"headers": [], "paths": {}, "account": []}),
        json!({"headers": {}, "paths": [], "account": {}}),
    );
}

#[test]
fn long_integers_differ_in_their_last_digit() {
    let with_minute = |minute: i64| canonical_form("rate-limiting", json!({"minute": minute}));
    assert_ne!(
        with_minute(1_234_567_890_123_456),
        with_minute(1_234_567_890_123_457)
    );
}

#[test]
fn the_canonical_form_keeps_the_order_of_a_set_and_every_digit() {
    let set = canonicalize(
        &schema("shapes"),
        &object(json!({"methods": ["b", "a", "b"]})),
    );
    assert_eq!(set["methods"], json!(["b", "a"]));
    let config = object(json!({"sync_rate": 446.3333333333333}));
    assert_eq!(
        canonicalize(&schema("rate-limiting"), &config)["sync_rate"],
        446.3333333333333
    );
}

#[test]
fn the_body_has_what_the_user_wrote_under_present_names() {
    let wanted =
        object(json!({"minute": 5, "redis_host": "r", "header_name": "", "sync_rate": null}));
    let body = build_writable(&schema("rate-limiting"), &wanted, None).unwrap();
    assert_eq!(
        Value::Object(body),
        json!({"minute": 5, "header_name": null, "redis": {"host": "r"}})
    );
}

#[test]
fn a_generated_value_stays_if_the_user_gives_none() {
    let live = object(json!({"provision_key": "generated"}));
    for wanted in [json!({}), json!({"provision_key": null})] {
        let body = build_writable(&schema("oauth2"), &object(wanted.clone()), Some(&live)).unwrap();
        assert_eq!(Value::Object(body), json!({"provision_key": "generated"}));
        assert!(
            build_writable(&schema("oauth2"), &object(wanted), None)
                .unwrap()
                .is_empty()
        );
    }
    let explicit_key = object(json!({"provision_key": "own"}));
    assert_eq!(
        build_writable(&schema("oauth2"), &explicit_key, Some(&live)).unwrap(),
        explicit_key
    );
}

#[test]
fn a_masked_value_is_replaced_by_kongs_value() {
    let live = object(json!({"redis": {"host": "r", "password": "s3cret"}}));
    let wanted = object(json!({"redis": {"host": "other", "password": "****"}}));
    let schema = schema("rate-limiting");
    let body = build_writable(&schema, &wanted, Some(&live)).unwrap();
    assert_eq!(
        Value::Object(body),
        json!({"redis": {"host": "other", "password": "s3cret"}})
    );
    assert_eq!(
        build_writable(&schema, &wanted, None),
        Err(vec!["config.redis.password".to_owned()])
    );
}

#[test]
fn masked_values_in_a_list_follow_their_elements() {
    let target = |name: &str, key: &str| json!({"name": name, "weight": 100, "key": key});
    let live = object(json!({"targets": [target("a", "1"), target("b", "2")]}));
    let body = |targets: Value| {
        let wanted = object(json!({"targets": targets}));
        build_writable(&schema("shapes"), &wanted, Some(&live))
            .map(|mut body| body.remove("targets").unwrap())
    };

    // The user swaps the elements.
    let swapped = json!([{"name": "b", "key": "****"}, {"name": "a", "key": "****"}]);
    assert_eq!(
        body(swapped).unwrap(),
        json!([{"name": "b", "key": "2"}, {"name": "a", "key": "1"}])
    );

    // The user edits one in place.
    let edited = json!([target("a", "****"), {"name": "c", "key": "****"}]);
    assert_eq!(
        body(edited).unwrap(),
        json!([target("a", "1"), {"name": "c", "key": "2"}])
    );

    // The user removes one.
    let shorter = json!([{"name": "b", "key": "****"}]);
    assert_eq!(body(shorter).unwrap(), json!([{"name": "b", "key": "2"}]));

    // Moved and edited at once: neither secret is certain.
    let unclear = json!([{"name": "b", "key": "****"}, {"name": "c", "key": "****"}]);
    assert_eq!(body(unclear), Err(vec!["config.targets.1.key".to_owned()]));
}

/// Kong 3.9.1's answers, shortened to a few fields.
#[test]
fn what_kong_returned_equals_what_was_written() {
    let recorded: Value =
        serde_json::from_str(include_str!("../../testdata/recorded.json")).unwrap();
    for plugin in recorded.as_array().unwrap() {
        let schema = Schema::parse(&json!({"fields": [{"config": plugin["config"]}]})).unwrap();
        for case in plugin["cases"].as_array().unwrap() {
            let wrote = build_writable(&schema, &object(case["wrote"].clone()), None).unwrap();
            let returned = canonicalize(&schema, &object(case["returned"].clone()));
            assert_eq!(
                canonicalize(&schema, &wrote),
                returned,
                "{}",
                plugin["plugin"]
            );
        }
    }
}

#[test]
fn added_defaults_leave_generated_values_alone() {
    let mut config = Map::new();
    add_defaults(&schema("oauth2"), &mut config);
    assert_eq!(config["token_expiration"], 7200);
    assert_eq!(config.get("provision_key"), None);
}
