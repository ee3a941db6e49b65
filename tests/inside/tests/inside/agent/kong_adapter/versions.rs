//! The same life cycle of a plugin on old and new versions of Kong. The stand-in, kctl's simulated
//! Kong, plays them all.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure. A preflight tests plugins without touching the running Kong.

use std::fs;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::KongState;
use kctl_reconcile::gateway::Runtime as _;
use kctl_reconcile::wanted::WantedPlugins;
use kctl_tests::single_node::{Node, SCHEMA};

use super::{boot_preflight, parse_preflight};
use crate::fixtures::adapter::{WithAdapter as _, enact, expect_rolled_back, without};

/// A handler in the form that all versions before 3.0 accept.
const OLD_HANDLER: &str = r#"local BasePlugin = require "kong.plugins.base_plugin"
local H = BasePlugin:extend()
H.PRIORITY = 1000
H.VERSION = "RELEASE"
MORE
function H:new() H.super.new(self, "NAME") end
function H:access(conf) H.super.access(self) end
return H
"#;

/// A schema in the format before 1.0.
const OLD_SCHEMA: &str = r#"return { fields = { value = { type = "string", default = "hi" } } }"#;

/// Writes the plugin `hello` in the form that the node's version of Kong accepts.
pub fn write_compatible_plugin(node: &Node, release: &str, extra_code: &str) -> WantedPlugins {
    if node.is_at_least(3, 0) {
        return node.write_plugin("hello", release, extra_code);
    }
    let handler = OLD_HANDLER
        .replace("RELEASE", release)
        .replace("MORE", extra_code);
    let schema = if node.is_at_least(1, 0) {
        SCHEMA
    } else {
        OLD_SCHEMA
    };
    node.write_link_dir(&[(
        "hello",
        release,
        &[("handler.lua", &handler), ("schema.lua", schema)],
    )])
}

async fn assert_life_cycle(version: &str) {
    let Some(node) = Node::of_version(version) else {
        return;
    };
    let conf = node.read_conf();
    let kong = node.gateway();
    let no_plugin = without("hello");
    let first = write_compatible_plugin(&node, "1.0.0", "");
    let second = write_compatible_plugin(&node, "1.1.0", "-- more");
    assert_eq!(parse_preflight(&kong, &first).await, Ok(()), "{version}");
    assert_eq!(node.read_conf(), conf, "{version}");

    enact(&kong, &first, &no_plugin).await.unwrap();
    assert!(node.has_loaded("hello"), "{version}");
    let observation = kong.observe().await;
    assert_eq!(observation.trouble, None, "{version}");
    assert_eq!(observation.facts.state, KongState::Running);
    assert_eq!(observation.facts.version.as_str(), version);
    assert_eq!(observation.prepared_link_dir, first.link_dir, "{version}");
    assert!(
        observation.loaded.unwrap().contains_key("hello"),
        "{version}"
    );

    // Before 0.11 the agent restarts Kong instead of reloading it.
    let can_reload = node.is_at_least(0, 11);
    let reports_restart = observation
        .warnings
        .iter()
        .any(|warning| warning.code == Code::APPLIED_BY_RESTART);
    assert_eq!(reports_restart, !can_reload, "{version}");

    // Repeating the change does nothing.
    let pid = node.pid();
    enact(&kong, &first, &no_plugin).await.unwrap();
    assert_eq!(node.pid(), pid, "{version}");
    enact(&kong, &second, &first).await.unwrap();
    assert_eq!(kong.prove_running(&second).await, Ok(()), "{version}");
    let has_same_master = node.pid() == pid;
    assert_eq!(has_same_master, can_reload, "{version}");

    enact(&kong, &no_plugin, &second).await.unwrap();
    assert!(!node.has_loaded("hello"), "{version}");
    assert_eq!(node.read_conf(), conf, "{version}");
}

/// Before 3.0 Kong checks PRIORITY only when it sorts the handlers. A scratch Kong does this when
/// its worker starts.
#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_priority_is_found_before_the_reload() {
    let Some(node) = Node::of_version("2.8.5") else {
        return;
    };
    let wanted = write_compatible_plugin(&node, "1.0.0", r#"H.PRIORITY = "high""#);
    let failure = boot_preflight(&node.gateway(), &wanted).await.unwrap_err();
    assert_eq!(failure.code, Code::INIT_WORKER_FAILED, "{failure}");
    assert!(failure.message.contains("attempt to compare"), "{failure}");
}

/// A configuration that does not load is found by the preflight, or rolled back in versions without
/// one.
async fn assert_broken_plugin_fails(version: &str) {
    let Some(node) = Node::of_version(version) else {
        return;
    };
    let conf = node.read_conf();
    let kong = node.gateway();
    let no_plugin = without("hello");
    let broken = write_compatible_plugin(&node, "1.0.0", "error('boom')");
    if node.is_at_least(0, 11) {
        let pid = node.pid();
        let failure = parse_preflight(&kong, &broken).await.unwrap_err();
        assert!(failure.message.contains("boom"), "{version}: {failure}");
        assert_eq!(node.pid(), pid, "{version}");
    } else {
        assert_eq!(parse_preflight(&kong, &broken).await, Ok(()), "{version}");
        assert!(
            kong.observe()
                .await
                .warnings
                .iter()
                .any(|warning| warning.code == Code::NO_PREFLIGHT),
            "{version}"
        );

        let failure = expect_rolled_back(enact(&kong, &broken, &no_plugin).await);
        assert!(failure.message.contains("boom"), "{version}: {failure}");
        assert_eq!(node.get("/").unwrap().0, 200, "{version}");
    }
    assert!(!node.has_loaded("hello"), "{version}");
    assert_eq!(node.read_conf(), conf, "{version}");
}

/// Defines a module with both tests for each version.
macro_rules! test_versions {
    ($($module:ident: $version:literal,)*) => { $(
        mod $module {
            #[tokio::test]
            async fn a_plugin_is_installed_upgraded_and_removed() {
                super::assert_life_cycle($version).await;
            }

            #[tokio::test]
            async fn a_broken_plugin_leaves_kong_unchanged() {
                super::assert_broken_plugin_fails($version).await;
            }
        }
    )* };
}

test_versions! {
    kong_3_9: "3.9.1",
    kong_3_0: "3.0.2",
    kong_2_8: "2.8.5",
    kong_2_2: "2.2.2",
    kong_1_5: "1.5.1",
    kong_1_0: "1.0.3",
    kong_0_14: "0.14.1",
    kong_0_13: "0.13.1",
    kong_0_11: "0.11.2",
    kong_0_10: "0.10.4",
    kong_0_9: "0.9.9",
    kong_0_8: "0.8.3",
    kong_0_5: "0.5.4",
}

#[tokio::test]
async fn an_unsupported_kong_is_not_changed() {
    let Some(node) = Node::of_version("0.13.1") else {
        return;
    };
    let conf = node.read_conf();

    // The stand-in takes its version from the name of its executable.
    for name in ["kong-0.9.3", "kong-7.0.0"] {
        let other = node.path(name);
        fs::copy(&node.bin, &other).unwrap();
        let kong = node.gateway_on(other, kctl_kong_adapter::Limits::default());
        let failure = parse_preflight(&kong, &write_compatible_plugin(&node, "1.0.0", ""))
            .await
            .unwrap_err();
        assert!(
            failure.code.as_str().starts_with("KONG_VERSION_"),
            "{failure}"
        );
        assert_eq!(
            kong.observe().await.trouble.map(|trouble| trouble.code),
            Some(failure.code)
        );
    }
    assert_eq!(node.read_conf(), conf);
}
