//! Kong keeps serving if a plugin is removed in this order: its entities, its name in `plugins`,
//! its files.

use crate::node::Node;

#[test]
fn removing_entities_then_the_name_then_the_files_keeps_kong_serving() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    let created = node.post("/plugins", r#"{"name":"golden"}"#);
    assert_eq!(created.status, 201);
    node.wait_until("the plugin acts", || node.golden_header().is_some());

    // First the entity.
    let id = created.json()["id"].as_str().unwrap().to_owned();
    assert_eq!(node.delete(&format!("/plugins/{id}")).status, 204);
    node.wait_until("the plugin acts no more", || node.golden_header().is_none());

    // Then the name in kong.conf.
    node.set_conf("plugins", "bundled");
    assert_eq!(node.parse_empty_config().code, 0);
    node.reload_and_wait();
    assert!(!node.has_loaded("golden"));
    assert_eq!(node.get("/schemas/plugins/golden").status, 404);

    // The files go last.
    std::fs::remove_dir_all(node.lua_dir().join("kong/plugins/golden")).unwrap();
    node.reload_and_wait();
    assert_eq!(node.proxy("/a").status, 200);
}
