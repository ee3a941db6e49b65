//! Parses schemas as different versions of Kong return them.

use serde_json::json;

use super::*;

fn record(config: Value) -> RecordSchema {
    Schema::parse(&json!({"fields": [{"config": config}]}))
        .unwrap()
        .config
}

fn alias_target(config: Value, name: &str) -> AliasTarget {
    record(config).aliases[name].target.clone()
}

fn path(path: &[&str]) -> Vec<String> {
    path.iter().map(|part| (*part).to_owned()).collect()
}

#[test]
fn types_defaults_and_flags_are_parsed() {
    // From Kong 3.9.1's `key-auth`, shortened.
    let schema = Schema::parse(&json!({"fields": [
        {"consumer": {"reference": "consumers", "eq": null, "type": "foreign"}},
        {"protocols": {"required": true, "default": ["http", "https"], "type": "set",
            "elements": {"type": "string"}}},
        {"config": {"required": true, "type": "record", "fields": [
            {"key_names": {"type": "array", "default": ["apikey"], "required": true,
                "elements": {"type": "string"}}},
            {"anonymous": {"type": "string", "description": "…", "some_new_attribute": {"x": 1}}}
        ]}}
    ], "entity_checks": []}))
    .unwrap();
    assert_eq!(schema.forbidden_scopes, [ScopeKind::Consumer].into());
    assert_eq!(
        schema.protocols,
        ["http", "https"].map(str::to_owned).into()
    );
    let key_names = &schema.config.fields["key_names"];
    assert!(key_names.required);
    assert_eq!(key_names.default, Some(json!(["apikey"])));
    assert!(
        matches!(&key_names.kind, FieldKind::Array(element) if element.kind == FieldKind::String)
    );
    assert_eq!(
        schema.config.fields["anonymous"],
        SchemaField {
            kind: FieldKind::String,
            ..SchemaField::default()
        }
    );
}

#[test]
fn a_plugin_without_protocols_has_those_of_http() {
    let schema =
        Schema::parse(&json!({"fields": [{"config": {"type": "record", "fields": []}}]})).unwrap();
    assert_eq!(schema.protocols.len(), 4);
}

#[test]
fn an_error_message_is_not_a_schema() {
    assert_eq!(
        Schema::parse(&json!({"message": "No plugin named 'x'"})),
        Err(NotASchema)
    );
}

#[test]
fn kong_3_9_names_the_replacement_of_an_old_name() {
    let config = json!({"type": "record",
        "fields": [{"redis": {"type": "record", "fields": [{"host": {"type": "string"}}]}}],
        "shorthand_fields": [{"redis_host": {"type": "string", "deprecation": {
            "message": "deprecated", "replaced_with": [{"path": ["redis", "host"]}]}}}]});
    assert_eq!(
        alias_target(config, "redis_host"),
        AliasTarget::At(vec![path(&["redis", "host"])])
    );
}

#[test]
fn kong_3_6_names_the_replacement_in_translate_backwards() {
    let config = json!({"type": "record",
        "fields": [{"redis": {"type": "record", "fields": [{"host": {"type": "string"}}]}}],
        "shorthand_fields": [
            {"redis_host": {"type": "string", "translate_backwards": ["redis", "host"]}}]});
    assert_eq!(
        alias_target(config, "redis_host"),
        AliasTarget::At(vec![path(&["redis", "host"])])
    );
}

#[test]
fn without_replaced_with_the_deprecation_message_names_the_replacement() {
    // `opentelemetry` of Kong 3.8 and 3.9.
    let config = json!({"type": "record", "fields": [{"traces_endpoint": {"type": "string"}}],
        "shorthand_fields": [{"endpoint": {"type": "string", "deprecation": {
            "message": "OpenTelemetry: config.endpoint is deprecated, \
                        please use config.traces_endpoint instead"}}}]});
    assert_eq!(
        alias_target(config, "endpoint"),
        AliasTarget::At(vec![path(&["traces_endpoint"])])
    );
    // The Redis settings of Enterprise.
    let field = |name: &str| json!({name: {"type": "integer"}});
    let config = json!({"type": "record",
        "fields": [field("connect_timeout"), field("send_timeout"), field("read_timeout")],
        "shorthand_fields": [{"timeout": {"type": "integer",
            "translate_backwards": ["connect_timeout"],
            "deprecation": {"message": "`timeout` is deprecated, \
                use `connect_timeout`, `send_timeout` and `read_timeout`"}}}]});
    let all = ["connect_timeout", "send_timeout", "read_timeout"].map(|name| path(&[name]));
    assert_eq!(alias_target(config, "timeout"), AliasTarget::At(all.into()));
}

#[test]
fn old_names_without_a_hint_are_looked_up_in_the_tables() {
    let field = |name: &str| json!([{name: {"type": "string"}}]);
    let config =
        |new, old| json!({"type": "record", "fields": field(new), "shorthand_fields": field(old)});
    let target = |new: &str| AliasTarget::At(vec![path(&[new])]);
    assert_eq!(
        alias_target(config("deny", "blacklist"), "blacklist"),
        target("deny")
    );
    assert_eq!(
        alias_target(
            config("rolling_timeout", "cookie_lifetime"),
            "cookie_lifetime"
        ),
        target("rolling_timeout")
    );
    let old = "session_cookie_lifetime";
    assert_eq!(
        alias_target(config("session_rolling_timeout", old), old),
        target("session_rolling_timeout")
    );
    assert_eq!(
        alias_target(config("secret", "cookie_renew"), "cookie_renew"),
        AliasTarget::Ignored
    );
    assert_eq!(
        alias_target(config("secret", "something"), "something"),
        AliasTarget::Unknown
    );
}

#[test]
fn a_confidential_field_is_secret() {
    let config = json!({"type": "record", "fields": [
        {"pin": {"type": "string", "classification": "confidential"}}]});
    assert!(record(config).fields["pin"].is_secret());
}

#[test]
fn a_secret_default_is_a_generated_value() {
    // `session` makes a new default at each start of Kong.
    let config = json!({"type": "record", "fields": [
        {"secret": {"type": "string", "default": "lt9BJW1n5Rfh",
            "encrypted": true, "referenceable": true}},
        {"cookie_name": {"type": "string", "default": "session"}}]});
    assert!(record(config.clone()).fields["secret"].is_generated());
    assert!(!record(config).fields["cookie_name"].is_generated());
}
