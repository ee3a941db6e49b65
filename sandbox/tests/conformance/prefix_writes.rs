//! Checks which `kong` commands rewrite the prefix of a running node, and with what.
//!
//! The master reads its settings from `.kong_env` in the prefix, not from kong.conf. `golden` is a
//! working test plugin; `absent` has no files, so a reload that lists it fails.

use std::collections::BTreeMap;

use crate::node::Node;

/// The content of the files that Kong generates in its prefix.
fn generated_files(node: &Node) -> BTreeMap<&'static str, String> {
    [
        ".kong_env",
        "nginx.conf",
        "nginx-kong.conf",
        "nginx-inject.conf",
    ]
    .into_iter()
    .map(|name| {
        (
            name,
            std::fs::read_to_string(node.prefix().join(name)).unwrap(),
        )
    })
    .collect()
}

#[test]
fn only_prepare_and_reload_rewrite_a_running_prefix() {
    let node = Node::dbless();
    let before = generated_files(&node);
    node.set_conf("plugins", "bundled,golden,absent");

    // These commands write nothing.
    for line in [
        "check <CONF>",
        "config parse <TMP>/config.yml -c <CONF> -p <PREFIX>",
        "health -p <PREFIX>",
        "migrations list -c <CONF>",
    ] {
        let output = node.kong(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        assert_eq!(generated_files(&node), before, "{line}");
    }

    // `prepare` writes the new list, and a refused reload leaves it there.
    assert_eq!(node.kong("prepare -c <CONF> -p <PREFIX>").code, 0);
    assert_eq!(
        node.kong_env_line("plugins").as_deref(),
        Some("bundled,golden,absent")
    );
    let prepared = generated_files(&node);
    assert_eq!(node.kong("start -c <CONF>").code, 1);
    assert_eq!(
        generated_files(&node),
        prepared,
        "a second start changes nothing"
    );
    node.reload_expecting_refusal();
    assert_eq!(
        node.kong_env_line("plugins").as_deref(),
        Some("bundled,golden,absent"),
        "though it was refused"
    );

    // Any HUP now loads the new list.
    let log_offset = node.log().len();
    node.send_hup();
    node.wait_until("the HUP is refused", || {
        node.log()[log_offset..].contains("absent plugin is enabled but not installed")
    });
}

#[test]
fn a_hup_loads_new_code_but_no_new_settings() {
    let node = Node::dbless();
    node.write_handler(
        "golden",
        "return { PRIORITY = 1000, VERSION = \"2.0.0\" }\n",
    );
    node.set_conf("plugins", "bundled");
    let old = node.workers();
    node.send_hup();
    node.wait_until("new workers are there", || node.has_replaced(&old));

    // The plugin has its new version, although kong.conf no longer lists it.
    let available = node.get("/").json()["plugins"]["available_on_server"]["golden"].clone();
    assert_eq!(available["version"], "2.0.0");
}

#[test]
fn a_key_deleted_from_the_file_survives_a_reload_but_not_a_prepare() {
    Node::on_each_datastore(|node| {
        // A reload merges kong.conf over `.kong_env`, so the deleted key keeps its value.
        node.unset_conf("plugins");
        node.reload_and_wait();
        assert!(node.has_loaded("golden"));
        assert_eq!(
            node.kong_env_line("plugins").as_deref(),
            Some("bundled,golden")
        );

        // A variable of the reload command overrides the kept value.
        let old = node.workers();
        let output = node.kong_with_env(
            "reload -c <CONF> -p <PREFIX>",
            &[("KONG_PLUGINS", "bundled")],
        );
        assert_eq!(output.code, 0, "the environment of the command wins");
        node.wait_until("it was reloaded", || {
            node.workers().keys().all(|pid| !old.contains_key(pid))
        });
        assert!(!node.has_loaded("golden"));
        assert_eq!(node.kong_env_line("plugins").as_deref(), Some("bundled"));

        // A setting that came from the environment once stays in force without it.
        let output = node.kong_with_env("restart -c <CONF>", &[("KONG_PLUGINS", "bundled,golden")]);
        assert_eq!(output.code, 0);
        assert_eq!(output.stdout, "Kong stopped\nKong started\n");
        node.wait_until("the Admin API answers", || {
            node.get("/status").status == 200
        });
        node.reload_and_wait();
        assert!(node.has_loaded("golden"));
        assert_eq!(node.kong("prepare -c <CONF> -p <PREFIX>").code, 0);
        assert_eq!(
            node.kong_env_line("plugins").as_deref(),
            Some("bundled"),
            "prepare starts from scratch"
        );
    });
}

#[test]
fn lua_path_of_the_command_leaks_into_the_rendered_path() {
    let node = Node::dbless();
    let output = node.kong_with_env(
        "prepare -c <CONF> -p <PREFIX>",
        &[("LUA_PATH", "/leaked/?.lua")],
    );
    assert_eq!(output.code, 0);
    let conf = node.with_placeholders(
        &std::fs::read_to_string(node.prefix().join("nginx-kong.conf")).unwrap(),
    );
    assert!(
        conf.contains("lua_package_path       '<LUA_PATH>/?.lua;;;/leaked/?.lua;;';"),
        "{conf}"
    );
}

#[test]
fn hashes_are_escaped_and_values_survive_the_round_trip() {
    let node = Node::dbless();
    node.set_conf("pg_password", "a\\#b");
    assert_eq!(node.kong("prepare -c <CONF> -p <PREFIX>").code, 0);
    assert_eq!(node.kong_env_line("pg_password").as_deref(), Some("a\\#b"));
    node.reload_and_wait();
    assert_eq!(
        node.get("/").json()["configuration"]["pg_password"],
        "******"
    );
}
