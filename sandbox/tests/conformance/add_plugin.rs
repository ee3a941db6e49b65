//! Adding, upgrading and deleting a plugin's files takes effect only when the master loads Kong
//! again.
//!
//! Each test node has the plugin `golden`, whose response header reads `golden VERSION VALUE`. The
//! value is `hi` unless it is configured.

use serde_json::json;

use crate::node::{EMPTY_CONFIG, GOLDEN_HANDLER, Node, ONE_ROUTE_CONFIG, kill_worker};

/// The number of plugins that Kong 3.9 ships.
const BUNDLED_PLUGINS: usize = 45;
/// Kong's error code for an invalid declarative configuration.
const INVALID_DECLARATIVE_CONFIG: u64 = 14;

const NOT_ENABLED: &str =
    "plugin 'golden' not enabled; add it to the 'plugins' configuration property";

/// Asserts that the node has no schema of `golden`, and rejects a configuration of it.
fn assert_golden_is_refused(node: &Node) {
    assert_eq!(node.get("/schemas/plugins/golden").status, 404);
    if node.has_database() {
        let refused = node.post("/plugins", r#"{"name":"golden"}"#);
        assert_eq!(refused.status, 400);
        assert_eq!(
            refused.json()["message"],
            format!("schema violation (name: {NOT_ENABLED})")
        );
    } else {
        let refused = node.post_config(&format!("{EMPTY_CONFIG}plugins:\n- name: golden\n"));
        assert_eq!(refused.status, 400);
        assert_eq!(
            refused.json()["code"].as_u64(),
            Some(INVALID_DECLARATIVE_CONFIG)
        );
        assert_eq!(
            refused.json()["message"],
            format!(r#"declarative config is invalid: {{plugins={{{{name="{NOT_ENABLED}"}}}}}}"#)
        );
    }
}

/// Configures `golden` with the value "one".
fn configure_golden(node: &Node) {
    if node.has_database() {
        node.create("/plugins", r#"{"name":"golden","config":{"value":"one"}}"#);
    } else {
        let plugins = "plugins:\n- name: golden\n  config: { value: one }\n";
        let answer = node.post_config(&format!("{ONE_ROUTE_CONFIG}{plugins}"));
        assert_eq!(answer.status, 201, "{answer:?}");
        assert_eq!(answer.json()["plugins"].as_object().unwrap().len(), 1);
    }
}

#[test]
fn a_reload_enables_a_plugin_that_was_refused_before() {
    Node::on_each_datastore(|node| {
        node.set_conf("plugins", "bundled");
        node.reload_and_wait();
        assert_golden_is_refused(node);

        // The reload keeps the master and replaces its workers.
        let master = node.master_pid();
        node.set_conf("plugins", "bundled,golden");
        node.reload_and_wait();
        assert_eq!(node.master_pid(), master);
        let log = node.log();
        for line in [
            "gracefully shutting down",
            "exited with code 0",
            "token for request debugging: ",
        ] {
            assert!(log.contains(line), "{line}");
        }

        // The Admin API shows the new workers and the plugin.
        let root = node.get("/").json();
        let workers: Vec<i64> = node.workers().into_keys().map(i64::from).collect();
        let mut reported_pids: Vec<i64> = root["pids"]["workers"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|p| p.as_i64())
            .collect();
        reported_pids.sort_unstable();
        assert_eq!(reported_pids, workers);
        assert_eq!(
            root["plugins"]["available_on_server"]["golden"],
            json!({"version": "1.0.0", "priority": 1000})
        );
        assert_eq!(
            root["plugins"]["available_on_server"]["key-auth"],
            json!({"version": "3.9.1", "priority": 1250})
        );
        assert_eq!(
            root["configuration"]["plugins"],
            json!(["bundled", "golden"])
        );
        assert_eq!(
            node.get("/plugins/enabled").json()["enabled_plugins"]
                .as_array()
                .unwrap()
                .len(),
            BUNDLED_PLUGINS + 1
        );

        // The plugin can now be configured, and runs.
        configure_golden(node);
        node.wait_until("the plugin acts", || {
            node.golden_header().as_deref() == Some("golden 1.0.0 one")
        });
        assert_eq!(
            node.get("/").json()["plugins"]["enabled_in_cluster"],
            json!(["golden"])
        );
    });
}

#[test]
fn new_code_comes_with_a_reload_and_not_with_a_new_worker() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    node.configure_plugin(r#"{"name":"golden"}"#);
    assert_eq!(node.golden_header().as_deref(), Some("golden 1.0.0 hi"));

    // Workers that replace killed ones still run the old code.
    node.write_handler("golden", &GOLDEN_HANDLER.replace("1.0.0", "2.0.0"));
    let old = node.workers();
    for pid in old.keys() {
        kill_worker(*pid);
    }
    node.wait_until("the workers were forked again", || node.has_replaced(&old));
    assert!(node.log().contains("exited on signal 9"));
    node.wait_until("they serve", || node.proxy("/a").status == 200);
    assert_eq!(
        node.golden_header().as_deref(),
        Some("golden 1.0.0 hi"),
        "forks of the master's memory"
    );

    node.reload_and_wait();
    assert_eq!(node.golden_header().as_deref(), Some("golden 2.0.0 hi"));
    let available = node.get("/").json()["plugins"]["available_on_server"]["golden"].clone();
    assert_eq!(available["version"], "2.0.0");
}

#[test]
fn a_plugin_whose_files_are_deleted_runs_on_but_fails_the_next_reload() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    node.configure_plugin(r#"{"name":"golden"}"#);
    std::fs::remove_dir_all(node.lua_dir().join("kong/plugins/golden")).unwrap();
    assert!(node.golden_header().is_some());

    let log = node.reload_expecting_refusal();
    assert!(
        log.contains("golden plugin is enabled but not installed;"),
        "{log}"
    );
    assert!(node.golden_header().is_some());
}

#[test]
fn the_first_entry_of_the_path_wins_over_bundled_plugins_too() {
    let node = Node::dbless();
    node.write_handler(
        "key-auth",
        "return { PRIORITY = 1000, VERSION = \"9.9.9\" }\n",
    );
    node.reload_and_wait();
    let available = node.get("/").json()["plugins"]["available_on_server"]["key-auth"].clone();
    assert_eq!(available, json!({"priority": 1000, "version": "9.9.9"}));
}
