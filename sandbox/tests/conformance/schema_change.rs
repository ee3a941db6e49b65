//! An upgrade changes a plugin's schema while a configuration of it exists.
//!
//! With a database, Kong reloads, and validates the stored entity only when it is next written.
//! Without one, Kong validates the declarative file at the reload and refuses it.

use serde_json::{Value, json};

use crate::node::{Datastore, GOLDEN_HANDLER, GOLDEN_SCHEMA, Node, ONE_ROUTE_CONFIG};

/// The line of the schema that the upgrades replace.
const LIMIT: &str = "          { limit = { type = \"integer\", between = { 1, 10 } } },\n";

/// Writes version 3.0.0 of `golden`, whose schema has `fields` in place of the field `limit`.
fn upgrade(node: &Node, fields: &str) {
    assert!(GOLDEN_SCHEMA.contains(LIMIT));
    let handler = GOLDEN_HANDLER.replace("1.0.0", "3.0.0");
    let schema = GOLDEN_SCHEMA.replace(LIMIT, fields);
    node.write_plugin("golden", &[("handler", &handler), ("schema", &schema)]);
}

fn limit_and(fields: &str) -> String {
    format!("{LIMIT}{fields}")
}

const NO_LIMIT: &str = "";
const FIELD_WITH_DEFAULT: &str = r#"{ extra = { type = "string", default = "dflt" } },"#;
const REQUIRED_FIELD: &str = r#"{ must = { type = "string", required = true } },"#;
const LIMIT_AS_STRING: &str = r#"{ limit = { type = "string" } },"#;
const NARROWER_LIMIT: &str = r#"{ limit = { type = "integer", between = { 1, 3 } } },"#;

fn wait_until_served(node: &Node, value: &str) {
    let expected = format!("golden 3.0.0 {value}");
    node.wait_until("the new code serves", || {
        node.golden_header().as_ref() == Some(&expected)
    });
}

/// The only plugin entity of a node with a database.
struct Entity<'a> {
    node: &'a Node,
    path: String,
}

impl Entity<'_> {
    /// Reads the entity, and checks that the list shows it in the same way.
    fn read(&self) -> Value {
        let listed = self.node.get("/plugins").json()["data"][0].clone();
        assert_eq!(self.node.get(&self.path).json(), listed);
        listed
    }

    fn assert_patch_gives(&self, patch: &Value, config: Value) {
        let answer = self.node.send("PATCH", &self.path, &patch.to_string());
        assert_eq!(answer.status, 200, "{answer:?}");
        assert_eq!(answer.json()["config"], config);
    }

    fn assert_patch_is_refused(&self, patch: &Value, field: &str, why: &str) {
        let answer = self.node.send("PATCH", &self.path, &patch.to_string());
        let expected = json!({
            "message": format!("schema violation (config.{field}: {why})"),
            "code": 2,
            "name": "schema violation",
            "fields": {"config": {field: why}},
        });
        assert_eq!(answer.status, 400);
        assert_eq!(answer.json(), expected);
    }
}

#[test]
fn a_stored_entity_is_validated_by_a_new_schema_only_when_written() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    let created = node.post(
        "/plugins",
        r#"{"name": "golden", "config": {"value": "one", "limit": 5}}"#,
    );
    assert_eq!(created.status, 201);
    assert_eq!(
        created.json()["config"],
        json!({"limit": 5, "mode": null, "value": "one"})
    );
    let path = format!("/plugins/{}", created.json()["id"].as_str().unwrap());
    let entity = Entity { node: &node, path };
    let set_value = json!({"config": {"value": "two"}});
    let set_value_and_limit = json!({"config": {"value": "one", "limit": 5}});

    // A removed field disappears from the entity, and cannot be set again.
    upgrade(&node, NO_LIMIT);
    node.reload_and_wait();
    assert_eq!(
        entity.read()["config"],
        json!({"mode": null, "value": "one"})
    );
    assert_eq!(
        entity.read()["updated_at"],
        created.json()["updated_at"],
        "nothing was written"
    );
    wait_until_served(&node, "one");
    entity.assert_patch_gives(&set_value, json!({"value": "two", "mode": null}));
    entity.assert_patch_is_refused(&set_value_and_limit, "limit", "unknown field");

    // A new field appears with its default.
    upgrade(&node, &limit_and(FIELD_WITH_DEFAULT));
    node.reload_and_wait();
    assert_eq!(
        entity.read()["config"],
        json!({"value": "two", "mode": null, "extra": "dflt", "limit": null})
    );
    wait_until_served(&node, "two");
    entity.assert_patch_gives(
        &set_value,
        json!({"value": "two", "mode": null, "extra": "dflt", "limit": null}),
    );
    entity.assert_patch_gives(
        &set_value_and_limit,
        json!({"value": "one", "mode": null, "extra": "dflt", "limit": 5}),
    );

    // An entity that the new schema rejects is still served, but cannot be changed.
    for (fields, field, why) in [
        (
            limit_and(REQUIRED_FIELD).as_str(),
            "must",
            "required field missing",
        ),
        (LIMIT_AS_STRING, "limit", "expected a string"),
        (NARROWER_LIMIT, "limit", "value should be between 1 and 3"),
    ] {
        upgrade(&node, fields);
        node.reload_and_wait();
        assert_eq!(
            entity.read()["config"],
            json!({"mode": null, "limit": 5, "value": "one"}),
            "{fields}"
        );
        wait_until_served(&node, "one");
        entity.assert_patch_is_refused(&set_value, field, why);
        entity.assert_patch_is_refused(&set_value_and_limit, field, why);
    }
    assert!(
        !node.log().contains("init_by_lua error"),
        "no reload was refused"
    );
}

/// Kong's error for a declarative file in which this field of the plugin is invalid.
fn init_error(field: &str, why: &str) -> String {
    format!(
        "init_by_lua error: <KONG_LUA>/kong/init.lua:731: error parsing declarative config file \
         <TMP>/config.yml:\nin 'plugins':\n  - in entry 1 of 'plugins':\n    in 'config':\n      \
         in '{field}': {why}\nstack traceback:\n\t[C]: in function 'error'\n\
         \t<KONG_LUA>/kong/init.lua:731: in function 'init'\n\
         \tinit_by_lua(nginx-kong.conf:44):3: in main chunk\n"
    )
}

#[test]
fn a_declarative_file_that_a_new_schema_rejects_fails_the_reload() {
    let text = format!(
        "{ONE_ROUTE_CONFIG}plugins:\n- name: golden\n  config:\n    value: one\n    limit: 5\n"
    );
    let node = Node::new(&Datastore::Declarative(&text));
    node.start();
    let config = || node.get("/plugins").json()["data"][0]["config"].clone();
    let stored = json!({"limit": 5, "value": "one", "mode": null});

    for (fields, field, why) in [
        (NO_LIMIT, "limit", "unknown field"),
        (&limit_and(REQUIRED_FIELD), "must", "required field missing"),
        (LIMIT_AS_STRING, "limit", "expected a string"),
        (NARROWER_LIMIT, "limit", "value should be between 1 and 3"),
    ] {
        upgrade(&node, fields);
        let log = node.reload_expecting_refusal();
        assert!(log.contains(&init_error(field, why)), "{log}");
        assert_eq!(config(), stored, "the workers have the old schema");
        assert_eq!(node.golden_header().as_deref(), Some("golden 1.0.0 one"));
    }

    // A new field with a default is compatible.
    upgrade(&node, &limit_and(FIELD_WITH_DEFAULT));
    node.reload_and_wait();
    assert_eq!(
        config(),
        json!({"mode": null, "value": "one", "limit": 5, "extra": "dflt"})
    );
    assert_eq!(node.golden_header().as_deref(), Some("golden 3.0.0 one"));

    // With an incompatible schema, a restart leaves the node down.
    upgrade(&node, NARROWER_LIMIT);
    let output = node.kong("restart -c <CONF>");
    assert_eq!(output.code, 1);
    assert_eq!(output.stdout, "Kong stopped\n");
    let error = format!(
        "Error: <KONG_LUA>/kong/cmd/start.lua:99: nginx: [error] {}\n\n  \
         Run with --v (verbose) or --vv (debug) for more details\n",
        init_error("limit", "value should be between 1 and 3")
    );
    assert_eq!(output.stderr, error);
    assert_eq!(node.master_pid(), None);
}
