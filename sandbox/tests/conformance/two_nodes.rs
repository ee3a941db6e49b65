//! Two nodes share a database. Node A has the plugin `golden`, and node B does not.

use crate::node::{Datastore, Node, kill_worker};

const REBUILD_ERROR: &str = "could not rebuild plugins iterator via timer: golden plugin is in use \
    but not enabled, context: ngx.timer";

#[test]
fn a_node_that_lacks_a_plugin_in_use_takes_no_plugin_change_at_all() {
    let directory = tempfile::tempdir().unwrap();
    let node_a = Node::database(directory.path());
    let node_b = Node::new(&Datastore::Database(directory.path()));
    node_b.set_conf("plugins", "bundled");
    node_b.start();
    node_b.wait_until("B has the route", || node_b.proxy("/a").status == 200);

    // Once the plugin is configured, B cannot rebuild its plugins. It still looks healthy.
    node_a.create("/plugins", r#"{"name":"golden","service":{"name":"s1"}}"#);
    node_a.wait_until("A applies the plugin", || {
        node_a.golden_header().as_deref() == Some("golden 1.0.0 hi")
    });
    // Each of B's two workers logs the error at every attempt to rebuild.
    node_b.wait_until("both workers of B are stuck", || {
        node_b.log().matches(REBUILD_ERROR).count() >= 4
    });
    assert_eq!(node_b.golden_header(), None);
    node_b.assert_readiness(200, "ready");
    let row = node_b.get("/plugins").json()["data"][0].clone();
    assert_eq!(row["name"], "golden");
    assert_eq!(
        node_b.get("/").json()["plugins"]["enabled_in_cluster"],
        serde_json::json!(["golden"])
    );
    let id = row["id"].as_str().unwrap().to_owned();
    assert_eq!(node_b.get(&format!("/plugins/{id}")).status, 200);
    let patch = node_b.send("PATCH", &format!("/plugins/{id}"), r#"{"enabled":false}"#);
    assert_eq!(
        patch.status, 400,
        "a row of a plugin it lacks cannot be changed through B"
    );

    // Routes still work; a plugin that B has is stored but not enforced.
    node_b.create("/services/s1/routes", r#"{"name":"r2","paths":["/b"]}"#);
    node_b.wait_until("B takes the route", || node_b.proxy("/b").status == 200);
    node_b.create("/plugins", r#"{"name":"key-auth","service":{"name":"s1"}}"#);
    let rejection = "{\n  \"message\":\"No API key found in request\",\n  \"request_id\":\"";
    node_a.wait_until("A enforces it", || {
        let answer = node_a.proxy("/a");
        answer.status == 401 && answer.body.starts_with(rejection)
    });
    assert_eq!(node_b.proxy("/a").status, 200);

    // A worker that dies comes back without any plugin.
    let worker = *node_b.workers().keys().next().unwrap();
    kill_worker(worker);
    node_b.wait_until("the new worker complains", || {
        node_b.log().contains(
            "init_worker(): worker initialization error: failed to build the plugins iterator: \
             golden plugin is in use but not enabled; this node must be restarted",
        )
    });
    assert_eq!(node_b.readiness().status, 200);
    let log = node_b.reload_expecting_refusal();
    assert!(
        log.contains("error building initial plugins: golden plugin is in use but not enabled"),
        "{log}"
    );

    // Deleting the row, even through B, lets B update again; readiness needs a successful reload.
    assert_eq!(node_b.delete(&format!("/plugins/{id}")).status, 204);
    node_b.wait_until("B enforces the key at last", || {
        node_b.proxy("/a").status == 401
    });
    assert_eq!(node_b.readiness().status, 503);
    node_b.reload_and_wait();
    node_a.wait_until("A has dropped it", || node_a.golden_header().is_none());
}
