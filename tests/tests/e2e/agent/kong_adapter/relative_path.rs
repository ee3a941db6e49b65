//! A Kong that finds plugins in its working directory, through a relative `lua_package_path`.

use std::fs;

use kctl_node_agent::gateway::{Changes as _, Preflight, Runtime as _};

use super::NO_CONFIGS;
use crate::fixtures::node::{Node, SCHEMA, enact, handler, without};

/// A node with Kong's default path, and the plugin `mine` below Kong's working directory.
fn started() -> Node {
    let node = Node::new("plugins = bundled,mine\n");
    let mine = node.path("home/kong/plugins/mine");
    fs::create_dir_all(&mine).unwrap();
    fs::write(mine.join("handler.lua"), handler("1.0.0", "")).unwrap();
    fs::write(mine.join("schema.lua"), SCHEMA.replace("NAME", "mine")).unwrap();
    node.start_in(&node.path("home"));
    assert!(node.has("mine"));
    node
}

#[tokio::test]
async fn plugins_in_the_working_directory_stay_loaded_during_changes() {
    let node = started();
    let kong = node.gateway();
    let home = node.path("home").display().to_string();
    let seen = kong.observe().await;
    assert!(
        seen.lua_path
            .as_ref()
            .is_some_and(|path| path.contains(&format!("{home}/?.lua"))),
        "{seen:?}"
    );
    let wanted = node.plugin("hello", "1.0.0", "");
    let before = without("hello", None);
    for how in [Preflight::Parse, Preflight::Boot] {
        assert_eq!(kong.preflight(&wanted, how, NO_CONFIGS).await, Ok(()));
    }
    enact(&kong, &wanted, &before).await.unwrap();
    assert!(node.has("hello"));
    assert!(node.has("mine"));
    enact(&kong, &before, &wanted).await.unwrap();
    assert!(!node.has("hello"));
    assert!(node.has("mine"));
}

#[tokio::test]
async fn a_restart_keeps_the_working_directory() {
    let node = started();
    let kong = node.restarting();
    let wanted = node.plugin("hello", "1.0.0", "");
    let before = without("hello", None);
    enact(&kong, &wanted, &before).await.unwrap();
    assert!(node.has("hello"));
    assert!(node.has("mine"));
}
