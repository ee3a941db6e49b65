//! A Kong that finds plugins in its working directory, through a relative `lua_package_path`.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure. A preflight tests plugins without touching the running Kong.

use std::fs;

use kctl_protocol::spec::PreflightCheck;
use kctl_reconcile::gateway::{PluginListChanges as _, Preflight, Runtime as _};
use kctl_tests::single_node::{Node, SCHEMA, handler};

use super::NO_CONFIGS;
use crate::fixtures::adapter::{WithAdapter as _, enact, without};

/// A node with Kong's default path, and the plugin `mine` below Kong's working directory.
fn start_node() -> Node {
    let node = Node::new("plugins = bundled,mine\n");
    let mine = node.path("home/kong/plugins/mine");
    fs::create_dir_all(&mine).unwrap();
    fs::write(mine.join("handler.lua"), handler("1.0.0", "")).unwrap();
    fs::write(mine.join("schema.lua"), SCHEMA.replace("NAME", "mine")).unwrap();
    node.start_in(&node.path("home"));
    assert!(node.has_loaded("mine"));
    node
}

#[tokio::test]
async fn plugins_in_the_working_directory_stay_loaded_during_changes() {
    let node = start_node();
    let kong = node.gateway();
    let home = node.path("home").display().to_string();
    let observation = kong.observe().await;
    assert!(
        observation
            .lua_path
            .as_ref()
            .is_some_and(|path| path.contains(&format!("{home}/?.lua"))),
        "{observation:?}"
    );

    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    for (mode, check) in [
        (Preflight::Parse, PreflightCheck::Parsed),
        (Preflight::Boot, PreflightCheck::Booted),
    ] {
        assert_eq!(kong.preflight(&wanted, mode, NO_CONFIGS).await, Ok(check));
    }
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert!(node.has_loaded("hello"));
    assert!(node.has_loaded("mine"));
    enact(&kong, &no_plugin, &wanted).await.unwrap();
    assert!(!node.has_loaded("hello"));
    assert!(node.has_loaded("mine"));
}

#[tokio::test]
async fn a_restart_keeps_the_working_directory() {
    let node = start_node();
    let kong = node.restarting_gateway();
    let wanted = node.write_plugin("hello", "1.0.0", "");
    let no_plugin = without("hello");
    enact(&kong, &wanted, &no_plugin).await.unwrap();
    assert!(node.has_loaded("hello"));
    assert!(node.has_loaded("mine"));
}
