//! Tests the requests that a write sends, and what it concludes from Kong's answers.

use super::*;

fn schema() -> Schema {
    let text = json!({"type": "string"});
    let target = json!({"type": "record", "fields": [{"key": {"type": "string", "auto": true}}]});
    let config = json!({"type": "record", "fields": [
        {"pin": text},
        {"salt": text},
        {"limits": {"type": "array", "elements": {"type": "integer"}}},
        {"pins": {"type": "map", "values": text}},
        {"targets": {"type": "array", "elements": target}},
        {"redis": {"type": "record", "required": true, "fields": [{"host": text}, {"user": text}]}},
        {"timeout_ms": {"type": "integer", "default": 1000}},
    ], "shorthand_fields": [{"timeout": {"type": "integer",
        "deprecation": {"replaced_with": [{"path": ["timeout_ms"]}]}}}]});
    let schema = Schema::parse(&json!({"fields": [{"config": config}]}));
    schema.unwrap().of_plugin("door")
}

fn entity(config: Value) -> Entity {
    serde_json::from_value(json!({"name": "door", "tags": ["kctl"], "config": config})).unwrap()
}

fn update(schema: &Schema, live: Value, wanted: Value) -> EntityWrite<'_> {
    EntityWrite {
        wanted: entity(wanted),
        live: Some(entity(live)),
        schema: Some(schema),
        translations: None,
        restored: Value::Null,
    }
}

fn patch(fields: Value) -> Request {
    Request::Patch(serde_json::from_value(fields).unwrap())
}

fn patch_config(config: Value) -> Request {
    patch(json!({"name": "door", "config": config}))
}

/// What kctl learns if it changes the config to `wanted`, and Kong stores `stored`.
fn learn(wanted: Value, stored: Value) -> Translations {
    let schema = schema();
    let write = update(&schema, json!({}), wanted);
    let result = write.find_result(&write.build_request(), &entity(stored));
    result.unwrap().translations
}

#[test]
fn an_update_sends_only_the_edited_fields_of_records() {
    let live = json!({"pin": "#1", "redis": {"host": "a", "user": "u"}});
    let wanted = json!({"pin": "#1", "redis": {"host": "b", "user": "u"}});
    let request = update(&schema(), live, wanted).build_request();
    assert_eq!(request, patch_config(json!({"redis": {"host": "b"}})));
}

#[test]
fn an_adoption_only_appends_the_tag() {
    let schema = schema();
    let mut write = update(&schema, json!({"pin": "#1"}), json!({"pin": "#1"}));
    write.live.as_mut().unwrap()["tags"] = json!(["z", "a"]);
    write.wanted["tags"] = json!(["a", "kctl", "z"]);
    let expected = json!({"name": "door", "tags": ["z", "a", "kctl"]});
    assert_eq!(write.build_request(), patch(expected));
}

#[test]
fn an_old_name_is_sent_without_its_target() {
    let request =
        update(&schema(), json!({"timeout_ms": 7}), json!({"timeout": 5})).build_request();
    assert_eq!(request, patch_config(json!({"timeout": 5})));
}

#[test]
fn a_new_element_with_a_generated_value_needs_the_whole_entity() {
    let wanted = json!({"targets": [{}]});
    let request = update(&schema(), json!({}), wanted.clone()).build_request();
    assert_eq!(request, Request::Put(entity(wanted)));
}

#[test]
fn a_map_is_sent_whole_with_the_known_inputs() {
    let known = learn(
        json!({"pins": {"ann": "1"}}),
        json!({"pins": {"ann": "#1"}}),
    );
    let schema = schema();
    let live = json!({"pins": {"ann": "#1"}});
    let mut write = update(&schema, live, json!({"pins": {"ann": "#1", "bob": "2"}}));
    write.translations = Some(&known);
    let expected = json!({"pins": {"ann": "1", "bob": "2"}});
    assert_eq!(write.build_request(), patch_config(expected));
}

#[test]
fn a_hashed_hash_is_damage_and_is_taken_back() {
    let known = learn(json!({"pin": "2"}), json!({"pin": "#2"}));
    let schema = schema();
    let mut write = update(&schema, json!({"pin": "#2"}), json!({"pin": "#1"}));
    write.translations = Some(&known);
    write.restored = json!(["#1"]);
    let verdict = write.judge(&write.build_request(), &entity(json!({"pin": "##1"})));
    assert_eq!(verdict.damaged, ["config.pin".to_owned()].into());
    assert_eq!(verdict.correction, Some(patch_config(json!({"pin": "2"}))));
}

#[test]
fn a_restored_list_may_be_sorted() {
    let schema = schema();
    let mut write = update(&schema, json!({}), json!({"limits": [9, 1]}));
    write.restored = json!([9, 1]);
    let verdict = write.judge(&write.build_request(), &entity(json!({"limits": [1, 9]})));
    assert_eq!(verdict.explain_damage(), None);
}

#[test]
fn an_input_that_kong_no_longer_translates_is_replaced_by_the_wanted_value() {
    let known = learn(json!({"timeout_ms": 10}), json!({"timeout_ms": -1}));
    let schema = schema();
    let mut write = update(&schema, json!({"timeout_ms": 5}), json!({"timeout_ms": -1}));
    write.translations = Some(&known);
    let verdict = write.judge(&write.build_request(), &entity(json!({"timeout_ms": 10})));
    assert_eq!(
        verdict.correction,
        Some(patch_config(json!({"timeout_ms": -1})))
    );
}

#[test]
fn needed_fields_are_added_unless_they_could_be_hashed_again() {
    let schema = schema();
    let needed = ["pin", "salt"].map(|name| vec!["config".to_owned(), name.to_owned()]);
    let complete = |wanted| {
        let write = update(&schema, json!({"pin": "#1", "salt": "a"}), wanted);
        write.add_needed(&write.build_request(), &needed)
    };
    let new_pin = json!({"pin": "2", "salt": "a"});
    assert_eq!(complete(new_pin.clone()), Some(patch_config(new_pin)));
    assert_eq!(complete(json!({"pin": "#1", "salt": "b"})), None);
}
