//! Creates, reads, changes, deletes and lists plugin entities through the stand-in's Admin API.
//! Statuses, error codes and messages are those of a real Kong. `golden` is the test plugin.

use serde_json::{Value, json};

use crate::node::Node;

/// A node with the service `s1`, its route `r1` and the consumer `bob`, and its database's
/// directory.
fn start_node() -> (tempfile::TempDir, Node) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    node.create("/consumers", r#"{"username":"bob"}"#);
    (directory, node)
}

fn id(entity: &Value) -> &str {
    entity["id"].as_str().unwrap()
}

fn count_listed(node: &Node, path: &str) -> usize {
    node.get(path).json()["data"].as_array().unwrap().len()
}

#[test]
fn an_entity_shows_every_field() {
    let (_database, node) = start_node();
    let created = node.post(
        "/plugins",
        r#"{"name":"golden","config":{"value":"global"},"tags":["t1","managed"]}"#,
    );
    assert_eq!(created.status, 201);
    assert_eq!(
        created.headers["content-type"],
        "application/json; charset=utf-8"
    );
    let mut entity = created.json();
    assert!(entity["created_at"].is_u64());
    assert!(entity["updated_at"].is_u64());
    assert!(entity["id"].is_string());
    for key in ["id", "created_at", "updated_at"] {
        entity.as_object_mut().unwrap().remove(key);
    }
    assert_eq!(
        entity,
        json!({
            "name": "golden",
            "instance_name": null,
            "service": null,
            "route": null,
            "consumer": null,
            "enabled": true,
            "tags": ["t1", "managed"],
            "config": {"value": "global", "limit": null, "mode": null},
            "protocols": ["grpc", "grpcs", "http", "https"],
        })
    );

    // In a filter, a comma means "and", and a slash means "or".
    assert_eq!(count_listed(&node, "/plugins?tags=managed"), 1);
    assert_eq!(count_listed(&node, "/plugins?tags=managed,other"), 0);
    assert_eq!(count_listed(&node, "/plugins?tags=managed/other"), 1);
}

#[test]
fn a_second_entity_with_the_same_scope_or_instance_name_is_refused() {
    let (_database, node) = start_node();
    node.create("/plugins", r#"{"name":"golden"}"#);
    let duplicate = node.post("/plugins", r#"{"name":"golden"}"#);
    assert_eq!(duplicate.status, 409);
    assert_eq!(
        duplicate.json(),
        json!({
            "code": 5, "name": "unique constraint violation",
            "message": r#"UNIQUE violation detected on '{consumer=null,name="golden",route=null,service=null}'"#,
            "fields": {"consumer": null, "name": "golden", "route": null, "service": null},
        })
    );

    // Each service, route and consumer is a scope of its own.
    let service = node
        .post(
            "/services/s1/plugins",
            r#"{"name":"golden","config":{"value":"svc"}}"#,
        )
        .json();
    let parent = id(&service["service"]).to_owned();
    let duplicate = node.post("/plugins", r#"{"name":"golden","service":{"name":"s1"}}"#);
    assert_eq!(duplicate.status, 409);
    assert_eq!(
        duplicate.json()["message"],
        format!(
            "UNIQUE violation detected on \
             '{{consumer=null,name=\"golden\",route=null,service={{id=\"{parent}\"}}}}'"
        )
    );
    let route = node.post(
        "/routes/r1/plugins",
        r#"{"name":"golden","instance_name":"golden-route"}"#,
    );
    assert_eq!(route.status, 201);
    assert_eq!(route.json()["instance_name"].as_str(), Some("golden-route"));
    node.create("/consumers/bob/plugins", r#"{"name":"golden"}"#);

    // An instance name is unique across all plugins.
    let named = node.post(
        "/plugins",
        r#"{"name":"key-auth","instance_name":"golden-route"}"#,
    );
    assert_eq!(named.status, 409);
    assert_eq!(
        named.json()["message"],
        r#"UNIQUE violation detected on '{instance_name="golden-route"}'"#
    );

    // Lists and members below a parent.
    for (path, count) in [
        ("/plugins", 4),
        ("/services/s1/plugins", 1),
        ("/routes/r1/plugins", 1),
        ("/consumers/bob/plugins", 1),
    ] {
        let list = node.get(path).json();
        assert_eq!(list["data"].as_array().unwrap().len(), count, "{path}");
        assert_eq!(list["next"], Value::Null, "{path}");
    }
    let route_id = id(&route.json()).to_owned();
    assert_eq!(
        node.get(&format!("/services/s1/plugins/{route_id}")).status,
        404
    );
    assert_eq!(
        node.get(&format!("/routes/r1/plugins/{route_id}")).status,
        200
    );
    assert_eq!(node.get("/plugins/golden-route").status, 200);
    assert_eq!(
        node.get("/plugins/golden").status,
        404,
        "not by plugin name"
    );
}

#[test]
fn form_values_get_their_types_from_the_schema() {
    let (_database, node) = start_node();
    let created = node.post(
        "/routes/r1/plugins",
        "name=key-auth&config.key_names=apikey&config.key_in_body=true",
    );
    assert_eq!(created.status, 201, "{created:?}");
    let config = created.json()["config"].clone();
    assert_eq!(config["key_names"], json!(["apikey"]));
    assert_eq!(config["key_in_body"], json!(true));
    assert_eq!(config["run_on_preflight"], true);

    let created = node.post("/plugins", "name=golden&config.limit=3&tags[]=a&tags[]=b");
    assert_eq!(created.json()["config"]["limit"], json!(3));
    assert_eq!(created.json()["tags"], json!(["a", "b"]));
}

#[test]
fn patch_merges_the_configuration() {
    let (_database, node) = start_node();
    let created = node
        .post(
            "/plugins",
            r#"{"name":"golden","config":{"value":"global"}}"#,
        )
        .json();
    let path = format!("/plugins/{}", id(&created));
    let patched = node.send("PATCH", &path, r#"{"config":{"limit":3}}"#);
    assert_eq!(patched.status, 200);
    assert_eq!(
        patched.json()["config"],
        json!({"value": "global", "limit": 3, "mode": null})
    );
    let patched = node
        .send(
            "PATCH",
            &path,
            r#"{"config":{"limit":null},"enabled":false}"#,
        )
        .json();
    assert_eq!(patched["config"]["limit"], Value::Null);
    assert_eq!(patched["enabled"], json!(false));

    // The stored configuration does not fit the schema of another plugin.
    let renamed = node.send("PATCH", &path, r#"{"name":"cors"}"#);
    assert_eq!(renamed.status, 400);
    assert_eq!(
        renamed.json()["message"],
        "3 schema violations (config.limit: unknown field; config.mode: unknown field; \
         config.value: unknown field)"
    );
    assert_eq!(
        node.send(
            "PATCH",
            "/plugins/11111111-1111-4111-8111-111111111111",
            r#"{"enabled":true}"#
        )
        .status,
        404
    );
}

#[test]
fn put_replaces_or_creates_under_the_given_id() {
    let (_database, node) = start_node();
    let created = node
        .post("/plugins", r#"{"name":"golden","tags":["x"]}"#)
        .json();
    let path = format!("/plugins/{}", id(&created));
    let put = node.send(
        "PUT",
        &path,
        r#"{"name":"golden","config":{"value":"put"}}"#,
    );
    assert_eq!(put.status, 200);
    assert_eq!(put.json()["tags"], Value::Null);
    assert_eq!(id(&put.json()), id(&created));

    // An unknown id creates an entity, unless the scope already has that plugin.
    let new_path = "/plugins/22222222-2222-4222-8222-222222222222";
    let put = node.send("PUT", new_path, r#"{"name":"correlation-id"}"#);
    assert_eq!(put.status, 200);
    assert_eq!(
        put.json()["config"],
        json!({
            "generator": "uuid#counter",
            "header_name": "Kong-Request-ID",
            "echo_downstream": false,
        })
    );
    assert_eq!(
        node.send(
            "PUT",
            "/plugins/33333333-3333-4333-8333-333333333333",
            r#"{"name":"golden"}"#
        )
        .status,
        409
    );

    // A saved entity comes back whole: this is how a deletion is undone.
    assert_eq!(node.delete(&path).status, 204);
    let saved = created.to_string();
    let restored = node.send("PUT", &path, &saved);
    assert_eq!(restored.status, 200);
    assert_eq!(id(&restored.json()), id(&created));
    assert_eq!(restored.json()["created_at"], created["created_at"]);

    // A service that does not exist is a foreign key violation, which has the code 4.
    let orphan = node.send(
        "PUT",
        new_path,
        r#"{"name":"cors","service":{"id":"11111111-1111-4111-8111-111111111111"}}"#,
    );
    assert_eq!(orphan.status, 400);
    assert_eq!(orphan.json()["code"].as_u64(), Some(4));
}

#[test]
fn delete_is_idempotent_and_cascades() {
    let (_database, node) = start_node();
    let created = node
        .post("/services/s1/plugins", r#"{"name":"golden"}"#)
        .json();
    let path = format!("/plugins/{}", id(&created));
    assert_eq!(node.delete(&path).status, 204);
    assert_eq!(node.delete(&path).status, 204);
    node.create(
        "/routes/r1/plugins",
        r#"{"name":"golden","instance_name":"x"}"#,
    );
    assert_eq!(node.delete("/plugins/x").status, 204);

    // A route blocks the deletion of its service. Plugins are deleted with their parent.
    node.create("/routes/r1/plugins", r#"{"name":"golden"}"#);
    let refused = node.delete("/services/s1");
    assert_eq!(refused.status, 400);
    assert_eq!(
        refused.json(),
        json!({
            "code": 4, "name": "foreign key violation", "fields": {"@referenced_by": "routes"},
            "message": "an existing 'routes' entity references this 'services' entity",
        })
    );
    assert_eq!(node.delete("/routes/r1").status, 204);
    assert_eq!(node.delete("/services/s1").status, 204);
    assert_eq!(
        node.get("/plugins").json()["data"],
        json!([]),
        "the rows went with their parents"
    );
}

#[test]
fn lists_come_in_pages() {
    let (_database, node) = start_node();
    for number in 0..12 {
        let service = format!(r#"{{"name":"p{number}","url":"http://standin-delay"}}"#);
        node.create("/services", &service);
        node.create(
            &format!("/services/p{number}/plugins"),
            r#"{"name":"golden","tags":["n1"]}"#,
        );
    }

    // Following `next` yields every entity once.
    let mut ids = Vec::new();
    let mut next = Some("/plugins?tags=n1&size=5".to_owned());
    let mut sizes = Vec::new();
    while let Some(path) = next {
        let page = node.get(&path).json();
        let data = page["data"].as_array().unwrap().clone();
        sizes.push(data.len());
        ids.extend(data.iter().map(|entity| id(entity).to_owned()));
        next = page["next"].as_str().map(str::to_owned);
        if let Some(next) = &next {
            let offset = page["offset"].as_str().unwrap();
            assert_eq!(*next, format!("/plugins?offset={offset}&tags=n1&size=5"));
        }
    }
    assert_eq!(sizes, [5, 5, 2]);
    ids.dedup();
    assert_eq!(ids.len(), 12);
    assert_eq!(
        count_listed(&node, "/plugins?name=nothing"),
        12,
        "no filter by name"
    );

    // Invalid sizes and offsets are refused.
    for (size, message) in [
        ("1001", "size must be an integer between 1 and 1000"),
        ("0", "size must be an integer between 1 and 1000"),
        ("-1", "size must be an integer between 1 and 1000"),
        ("abc", "size must be a number"),
    ] {
        let refused = node.get(&format!("/plugins?size={size}"));
        assert_eq!(refused.status, 400);
        assert_eq!(
            refused.json(),
            json!({"code": 9, "name": "invalid size", "message": message})
        );
    }
    let refused = node.get("/plugins?offset=bogus");
    assert_eq!(refused.status, 400);
    assert_eq!(
        refused.json()["message"],
        "'bogus' is not a valid offset: bad base64 encoding"
    );
}
