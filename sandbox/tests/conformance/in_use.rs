//! Taking a plugin out of `plugins` while it is still configured: Kong refuses a reload, and a
//! restart leaves the node down.
//!
//! The test plugin `golden` shows its version and its configured value in a response header. In
//! commands and logs, placeholders such as `<CONF>` stand for the node's paths.

use crate::node::{Datastore, EMPTY_CONFIG, Node, ONE_ROUTE_CONFIG};

#[test]
fn a_plugin_in_use_cannot_be_dropped_on_a_database() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    // Disabled rows count too.
    node.create("/plugins", r#"{"name":"golden","enabled":false}"#);

    // Only the master notices the mistake, and its old workers keep the plugin.
    node.set_conf("plugins", "bundled");
    assert_eq!(node.kong("check <CONF>").code, 0);
    assert_eq!(node.kong("prepare -c <CONF> -p <PREFIX>").code, 0);
    let expected_error = "init_by_lua error: <KONG_LUA>/kong/init.lua:743: error building initial \
        plugins: golden plugin is in use but not enabled\n\
        stack traceback:\n\
        \t[C]: in function 'error'\n\
        \t<KONG_LUA>/kong/init.lua:743: in function 'init'\n\
        \tinit_by_lua(nginx-kong.conf:44):3: in main chunk\n";
    let log = node.reload_expecting_refusal();
    assert!(log.contains(expected_error), "{log}");
    assert!(node.has_loaded("golden"));
    assert_eq!(node.kong("health -p <PREFIX>").code, 0);
    assert_eq!(
        node.get("/").json()["plugins"]["enabled_in_cluster"],
        serde_json::json!(["golden"])
    );

    // A restart stops Kong, which then cannot start.
    let output = node.kong("restart -c <CONF>");
    assert_eq!(output.code, 1);
    assert_eq!(output.stdout, "Kong stopped\n");
    assert!(output.stderr.contains(expected_error), "{}", output.stderr);
    let output = node.kong("start -c <CONF>");
    assert_eq!(output.code, 1);
    assert!(output.stderr.contains(expected_error));
    assert_eq!(node.master_pid(), None);
}

#[test]
fn a_plugin_in_a_declarative_file_cannot_be_dropped() {
    let text = format!(
        "{ONE_ROUTE_CONFIG}plugins:\n- name: golden\n  config:\n    value: one\n    limit: 5\n"
    );
    let node = Node::new(&Datastore::Declarative(&text));
    node.start();
    assert_eq!(node.golden_header().as_deref(), Some("golden 1.0.0 one"));

    node.set_conf("plugins", "bundled");
    let expected_error = "init_by_lua error: <KONG_LUA>/kong/init.lua:731: error parsing \
        declarative config file <TMP>/config.yml:\n\
        in 'plugins':\n  \
        - in entry 1 of 'plugins':\n    \
        in 'name': plugin 'golden' not enabled; add it to the 'plugins' configuration property\n\
        stack traceback:\n\
        \t[C]: in function 'error'\n";
    let log = node.reload_expecting_refusal();
    assert!(log.contains(expected_error), "{log}");
    assert_eq!(node.golden_header().as_deref(), Some("golden 1.0.0 one"));

    let output = node.kong("restart -c <CONF>");
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains(expected_error), "{output:?}");
}

#[test]
fn a_kept_configuration_that_uses_a_dropped_plugin_breaks_the_workers() {
    let node = Node::dbless();
    let config = format!("{EMPTY_CONFIG}plugins:\n- name: golden\n");
    assert_eq!(node.post_config(&config).status, 201);

    // Without a file, Kong starts with the configuration that it has stored.
    node.unset_conf("declarative_config");
    node.set_conf("plugins", "bundled");
    let output = node.kong("restart -c <CONF>");
    assert_eq!(
        output.code, 0,
        "the mistake only shows in the workers: {output:?}"
    );
    node.wait_until("the workers complain", || {
        node.log().contains(
            "worker initialization error: failed to initialize declarative config: error building \
             initial plugins iterator: golden plugin is in use but not enabled; this node must be \
             restarted",
        )
    });
}
