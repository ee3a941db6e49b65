//! The stand-in's Admin API rejects invalid requests with the statuses and messages of a real Kong.
//!
//! The test plugin `golden` has the fields `value` (required), `limit` (1 to 10) and `mode` (`a` or
//! `b`). No entity has any of the ids in this file.

use serde_json::json;

use crate::node::{GOLDEN_HANDLER, Node};

/// Kong's error code for an entity that its schema rejects.
const SCHEMA_VIOLATION: u64 = 2;
/// Kong's error code for a write to a node without a database.
const OPERATION_UNSUPPORTED: u64 = 12;

#[test]
fn schema_violations_name_every_field() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    for (body, message) in [
        (
            r#"{"name":"golden","config":{"limit":99}}"#,
            "schema violation (config.limit: value should be between 1 and 10)",
        ),
        (
            r#"{"name":"golden","config":{"limit":"x"}}"#,
            "schema violation (config.limit: expected an integer)",
        ),
        (
            r#"{"name":"golden","config":{"nosuch":1}}"#,
            "schema violation (config.nosuch: unknown field)",
        ),
        (
            r#"{"name":"golden","config":{"mode":"z","limit":0,"nosuch":1,"value":null}}"#,
            "4 schema violations (config.limit: value should be between 1 and 10; config.mode: \
             expected one of: a, b; config.nosuch: unknown field; config.value: required field \
             missing)",
        ),
        (
            r#"{"name":"golden","config":"str"}"#,
            "schema violation (config: expected a record)",
        ),
        (
            r#"{"name":"golden","protocols":["tcp"]}"#,
            "schema violation (protocols.1: expected one of: grpc, grpcs, http, https)",
        ),
        (
            r#"{"name":"rate-limiting","config":{}}"#,
            "schema violation (at least one of these fields must be non-empty: 'config.second', \
             'config.minute', 'config.hour', 'config.day', 'config.month', 'config.year')",
        ),
        (
            r#"{"name":"rate-limiting","config":{"minute":0,"policy":"nope"}}"#,
            "2 schema violations (config.minute: value must be greater than 0; config.policy: \
             expected one of: local, cluster, redis)",
        ),
        (
            r#"{"name":"golden","foo":"bar"}"#,
            "schema violation (foo: unknown field)",
        ),
        ("{}", "schema violation (name: required field missing)"),
        ("[]", "schema violation (name: required field missing)"),
        (
            r#"{"name":"golden","consumer_group":{"name":"g1"}}"#,
            "schema violation (consumer_group: unknown field)",
        ),
    ] {
        let refused = node.post("/plugins", body);
        assert_eq!(refused.status, 400, "{body}");
        assert_eq!(refused.json()["message"], json!(message), "{body}");
        assert_eq!(refused.json()["code"], json!(SCHEMA_VIOLATION));
        assert_eq!(refused.json()["name"], json!("schema violation"));
    }

    // The errors are also listed by field.
    let refused = node.post("/plugins", r#"{"name":"golden","config":{"limit":99}}"#);
    assert_eq!(
        refused.json()["fields"],
        json!({"config": {"limit": "value should be between 1 and 10"}})
    );
}

#[test]
fn invalid_bodies_paths_and_verbs_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    for (method, path, body, status, message) in [
        (
            "POST",
            "/plugins",
            "{bad json",
            400,
            "Cannot parse JSON body",
        ),
        (
            "POST",
            "/plugins",
            r#"{"name":42}"#,
            500,
            "An unexpected error occurred",
        ),
        ("PATCH", "/plugins", r#"{"x":1}"#, 405, "Method not allowed"),
        ("GET", "/nope", "", 404, "Not found"),
        (
            "POST",
            "/consumer_groups",
            r#"{"name":"g1"}"#,
            404,
            "Not found",
        ),
        (
            "POST",
            "/services/nope/plugins",
            r#"{"name":"cors"}"#,
            404,
            "Not found",
        ),
        (
            "GET",
            "/plugins/11111111-1111-4111-8111-111111111111",
            "",
            404,
            "Not found",
        ),
        ("GET", "/schemas/nope", "", 404, "No entity named 'nope'"),
        (
            "POST",
            "/schemas/nope/validate",
            "{}",
            404,
            "No entity named 'nope'",
        ),
        (
            "GET",
            "/schemas/plugins/validate",
            "",
            405,
            "Method not allowed",
        ),
    ] {
        let answer = node.send(method, path, body);
        assert_eq!(answer.status, status, "{method} {path}");
        assert_eq!(
            answer.json(),
            json!({"message": message}),
            "{method} {path}"
        );
    }

    // A reference to a service that does not exist.
    let refused = node.post(
        "/plugins",
        r#"{"name":"cors","service":{"id":"11111111-1111-4111-8111-111111111111"}}"#,
    );
    assert_eq!(refused.status, 400);
    assert_eq!(
        refused.json(),
        json!({
            "code": 4, "name": "foreign key violation",
            "message": "the foreign key '{id=\"11111111-1111-4111-8111-111111111111\"}' does not \
                        reference an existing 'services' entity.",
            "fields": {"service": {"id": "11111111-1111-4111-8111-111111111111"}},
        })
    );
}

#[test]
fn plugins_that_are_not_enabled_are_unknown_to_every_verb() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    node.write_handler("ondisk", GOLDEN_HANDLER);
    for name in ["ondisk", "doesnotexist"] {
        let message =
            format!("plugin '{name}' not enabled; add it to the 'plugins' configuration property");
        let expected = json!({
            "message": format!("schema violation (name: {message})"),
            "code": SCHEMA_VIOLATION,
            "name": "schema violation",
            "fields": {"name": message},
        });
        let body = format!(r#"{{"name":"{name}"}}"#);
        for answer in [
            node.post("/plugins", &body),
            node.send(
                "PUT",
                "/plugins/44444444-4444-4444-8444-444444444444",
                &body,
            ),
            node.post("/schemas/plugins/validate", &body),
        ] {
            assert_eq!(answer.status, 400);
            assert_eq!(answer.json(), expected);
        }
        let schema = node.get(&format!("/schemas/plugins/{name}"));
        assert_eq!(schema.status, 404);
        assert_eq!(
            schema.json(),
            json!({"message": format!("No plugin named '{name}'")})
        );
    }
}

#[test]
fn a_node_without_a_database_refuses_entity_writes() {
    let node = Node::dbless();
    let id = "11111111-1111-4111-8111-111111111111";
    for (method, path, body, message) in [
        (
            "POST",
            "/plugins",
            r#"{"name":"golden"}"#,
            "cannot create 'plugins' entities",
        ),
        (
            "PUT",
            &format!("/plugins/{id}"),
            r#"{"name":"golden"}"#,
            "cannot create or update 'plugins' entities",
        ),
        (
            "PATCH",
            "/services/s1",
            r#"{"retries":1}"#,
            "cannot update 'services' entities by 'name'",
        ),
        (
            "DELETE",
            "/services/s1",
            "",
            "cannot remove 'services' entities by 'name'",
        ),
    ] {
        let refused = node.send(method, path, body);
        assert_eq!(refused.status, 405, "{method}");
        assert_eq!(
            refused.json()["code"].as_u64(),
            Some(OPERATION_UNSUPPORTED),
            "{method}"
        );
        assert_eq!(
            refused.json()["message"],
            format!("{message} when not using a database")
        );
    }

    // Kong validates and looks the entity up before it notices that it cannot write.
    assert_eq!(
        node.post("/plugins", r#"{"name":"nosuch"}"#).status,
        400,
        "it validates first"
    );
    assert_eq!(
        node.send("PATCH", &format!("/plugins/{id}"), r#"{"enabled":true}"#)
            .status,
        404
    );
    assert_eq!(node.delete(&format!("/plugins/{id}")).status, 204);
}

#[test]
fn schemas_are_shown_with_defaults_and_without_functions() {
    let node = Node::dbless();
    let schema = node.get("/schemas/plugins/golden").json();
    assert_eq!(schema["entity_checks"], json!([]));
    assert_eq!(
        schema["fields"][1]["config"],
        json!({
            "type": "record", "required": true, "fields": [
                {"value": {"type": "string", "required": true, "default": "hi"}},
                {"limit": {"type": "integer", "between": [1, 10]}},
                {"mode": {"type": "string", "one_of": ["a", "b"]}},
            ],
        })
    );
    let key_auth = node.get("/schemas/plugins/key-auth").json();
    assert!(key_auth["fields"][0]["consumer"]["eq"].is_null());
    assert_eq!(key_auth["fields"][0]["consumer"]["reference"], "consumers");

    let valid = node.post(
        "/schemas/plugins/validate",
        r#"{"name":"golden","config":{"limit":2}}"#,
    );
    assert_eq!(valid.status, 200);
    assert_eq!(
        valid.json(),
        json!({"message": "schema validation successful"})
    );
}
