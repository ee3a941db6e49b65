//! Kong Enterprise, as far as the stand-in (kctl's simulated Kong) plays it: its RBAC token, and a
//! preflight whose temporary "scratch" Kong has no licence.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure. A preflight tests plugins without touching the running Kong.

use std::fs;

use kctl_kong::admin_api::AdminCredentials;
use kctl_kong::config::KongConfig;
use kctl_kong_adapter::Kong;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_reconcile::gateway::{Entities as _, PluginListChanges as _, Preflight, Runtime as _};
use kctl_reconcile::wanted::WantedPlugins;
use kctl_tests::single_node::{Node, SCHEMA, handler};
use serde_json::json;

use super::boot_preflight;
use crate::fixtures::adapter::{WithAdapter as _, enact};

/// A started node with a database and these settings; `None` if the tests run on a real Kong.
fn start_enterprise(extra_conf: &str) -> Option<Node> {
    let mut node = Node::of_version("3.9.1.2")?;
    node.stop();

    // The stand-in takes its version from the name of its executable.
    let newer = node.path("kong-3.10.0.4");
    fs::rename(&node.bin, &newer).unwrap();
    node.bin = newer;

    let database = format!(
        "database = postgres\npg_host = {}\n{extra_conf}",
        node.path("datastore").display()
    );
    node.write_conf(&node.read_conf().replace("database = off\n", &database));
    node.start();
    Some(node)
}

#[tokio::test]
async fn the_token_goes_into_the_header_that_kong_names() {
    let Some(node) = start_enterprise("enforce_rbac = on\nrbac_auth_header = X-Operator\n") else {
        return;
    };
    let plugin = PluginName::parse("hello").unwrap();
    assert_eq!(
        node.gateway().scan(&plugin).await.unwrap_err().code,
        Code::ADMIN_API_REFUSED
    );

    fs::write(node.path("token"), "secret").unwrap();
    let credentials = AdminCredentials::new(Some(node.path("token")), None, None);
    let kong = Kong::new(KongConfig {
        credentials,
        ..node.config()
    });
    assert_eq!(kong.scan(&plugin).await, Ok(Vec::new()));
}

#[tokio::test]
async fn without_a_licence_the_preflight_only_parses_and_the_node_reports_it() {
    let Some(node) = start_enterprise("") else {
        return;
    };
    let kong = node.gateway();

    // The preflight falls back to parsing, and the node reports that limitation.
    let first = node.write_plugin("hello", "1.0.0", "");
    boot_preflight(&kong, &first).await.unwrap();
    let warnings = kong.observe().await.warnings;
    assert!(
        warnings
            .iter()
            .any(|warning| warning.code == Code::SCRATCH_UNLICENSED),
        "{warnings:?}"
    );

    // Parsing still finds a broken plugin.
    let outcome = boot_preflight(&kong, &node.write_plugin("hello", "2.0.0", "end")).await;
    assert_eq!(outcome.unwrap_err().code, Code::PLUGIN_SYNTAX_ERROR);

    // It also finds a stored configuration that the new schema rejects.
    enact(&kong, &first, &WantedPlugins::default())
        .await
        .unwrap();
    let (_, route) = node.send("POST", "/routes", json!({"paths": ["/a"]}));
    let body =
        json!({"name": "hello", "route": {"id": route["id"]}, "config": {"value": "too long"}});
    node.create("/plugins", body);
    let plugins = [(PluginName::parse("hello").unwrap(), Default::default())].into();

    for (max_length, expected) in [(20, Ok(())), (3, Err(Code::CONFIG_BREAKS))] {
        let schema = SCHEMA.replace("default =", &format!("len_max = {max_length}, default ="));
        let upgrade = node.write_link_dir(&[(
            "hello",
            "2.0.0",
            &[
                ("handler.lua", &handler("2.0.0", "")),
                ("schema.lua", &schema),
            ],
        )]);
        let verdict = kong.preflight(&upgrade, Preflight::Boot, &plugins).await;
        assert_eq!(verdict.map(drop).map_err(|failure| failure.code), expected);
    }

    // No warning claims that the configurations went unchecked.
    let warnings = kong.observe().await.warnings;
    assert!(
        warnings
            .iter()
            .all(|warning| !warning.message.contains("did not check")),
        "{warnings:?}"
    );
}
