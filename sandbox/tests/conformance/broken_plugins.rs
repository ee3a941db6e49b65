//! How each command treats a plugin that does not load:
//!
//! - `check` and `prepare` report nothing.
//! - `reload` exits 0, but the master refuses the new configuration.
//! - `restart` and `start` leave the node down.
//! - `config parse` in a scratch prefix finds the error beforehand.
//!
//! Placeholders stand for paths: `<KONG_LUA>` for Kong's own Lua files, `<LUA_PATH>` for the node's
//! plugins, and `<CONF>`, `<PREFIX>` and `<TMP>` for its other files.

use crate::node::{Datastore, EMPTY_CONFIG, GOLDEN_SCHEMA, NO_ANSWER, Node};

/// One way for a plugin to be broken, with the errors that a real Kong prints for it.
struct BrokenPlugin {
    name: &'static str,
    /// The name and the Lua source of each of its modules.
    modules: &'static [(&'static str, &'static str)],
    /// First lines of what follows `init_by_lua error: `, with `<STRATEGY>` for the datastore's
    /// name.
    refusal: &'static str,
    /// The end of the traceback before Kong's own init frames; empty if it only has those.
    frames: &'static str,
    /// First lines of the output of `config parse`.
    parse_error: &'static str,
}

const VALID_HANDLER: &str = "return { PRIORITY = 10, VERSION = \"1.0.0\" }\n";
/// What `config parse` prints for a missing module: it fails while it looks for an external plugin.
const NIL_KONG: &str = "attempt to index upvalue 'kong' (a nil value)\n";
const LOAD_ERROR_PREFIX: &str =
    "<KONG_LUA>/kong/init.lua:708: error loading plugin schemas: on plugin 'broken': ";

const BROKEN_PLUGINS: &[BrokenPlugin] = &[
    BrokenPlugin {
        name: "absent",
        modules: &[],
        refusal: "broken plugin is enabled but not installed;\n\
                  no plugin found\n\
                  stack traceback:\n\
                  \t[C]: in function 'assert'\n",
        frames: "",
        parse_error: NIL_KONG,
    },
    BrokenPlugin {
        name: "schema missing",
        modules: &[("handler", VALID_HANDLER)],
        refusal: "no configuration schema found for plugin: broken\n\
                  stack traceback:\n\
                  \t[C]: in function 'assert'\n",
        frames: "",
        parse_error: NIL_KONG,
    },
    BrokenPlugin {
        name: "handler missing",
        modules: &[("schema", GOLDEN_SCHEMA)],
        refusal: "broken plugin is enabled but not installed;\nno plugin found\nstack traceback:\n",
        frames: "",
        parse_error: NIL_KONG,
    },
    BrokenPlugin {
        name: "handler syntax error",
        modules: &[
            (
                "handler",
                "local H = {}\nfunction H:access(conf\nreturn H\n",
            ),
            ("schema", GOLDEN_SCHEMA),
        ],
        refusal: "<KONG_LUA>/kong/tools/module.lua:29: error loading module \
                  'kong.plugins.broken.handler':\n\
                  error loading module 'kong.plugins.broken.handler' from file \
                  '<LUA_PATH>/kong/plugins/broken/handler.lua':\n\
                  \t<LUA_PATH>/kong/plugins/broken/handler.lua:3: ')' expected near 'return'\n\
                  stack traceback:\n\
                  \t[C]: at 0x",
        frames: "\t[C]: in function 'error'\n\
                 \t<KONG_LUA>/kong/tools/module.lua:29: in function 'load_module_if_exists'\n\
                 \t<KONG_LUA>/kong/db/dao/plugins.lua:163: in function 'load_plugin_handler'\n\
                 \t<KONG_LUA>/kong/db/dao/plugins.lua:276: in function 'load_plugin'\n\
                 \t<KONG_LUA>/kong/db/dao/plugins.lua:328: in function 'load_plugin_schemas'\n",
        parse_error: "error loading module 'kong.plugins.broken.handler':\n\
                      error loading module 'kong.plugins.broken.handler' from file \
                      '<LUA_PATH>/kong/plugins/broken/handler.lua':\n\
                      \t<LUA_PATH>/kong/plugins/broken/handler.lua:3: ')' expected near 'return'\n\
                      stack traceback:\n",
    },
    BrokenPlugin {
        name: "missing dependency",
        modules: &[
            (
                "handler",
                "local x = require \"no.such.module\"\nreturn {}\n",
            ),
            ("schema", GOLDEN_SCHEMA),
        ],
        refusal: "<KONG_LUA>/kong/tools/module.lua:29: error loading module \
                  'kong.plugins.broken.handler':\n\
                  <LUA_PATH>/kong/plugins/broken/handler.lua:1: module 'no.such.module' not \
                  found:\n\tno field package.preload['no.such.module']\n\
                  \tno file '<LUA_PATH>/no/such/module.lua'\n\
                  \tno file '<OPENRESTY>/site/lualib/no/such/module.ljbc'\n",
        frames: "\t[C]: in function 'require'\n\
                 \t<LUA_PATH>/kong/plugins/broken/handler.lua:1: in main chunk\n\
                 \t[C]: at 0x",
        parse_error: "error loading module 'kong.plugins.broken.handler':\n\
                      <LUA_PATH>/kong/plugins/broken/handler.lua:1: module 'no.such.module' not \
                      found:\n\tno field package.preload['no.such.module']\n\
                      \tno file '<LUA_PATH>/no/such/module.lua'\n\
                      \tno file './no/such/module.lua'\n\
                      \tno file './no/such/module/init.lua'\n",
    },
    BrokenPlugin {
        name: "schema syntax error",
        modules: &[
            ("handler", VALID_HANDLER),
            ("schema", "return { name = \"broken\", fields = {\n"),
        ],
        refusal: "<KONG_LUA>/kong/tools/module.lua:29: error loading module \
                  'kong.plugins.broken.schema':\n\
                  error loading module 'kong.plugins.broken.schema' from file \
                  '<LUA_PATH>/kong/plugins/broken/schema.lua':\n\
                  \t<LUA_PATH>/kong/plugins/broken/schema.lua:2: unexpected symbol near '<eof>'\n\
                  stack traceback:\n",
        frames: "\t<KONG_LUA>/kong/db/schema/plugin_loader.lua:18: in function 'load_subschema'\n\
                 \t<KONG_LUA>/kong/db/dao/plugins.lua:281: in function 'load_plugin'\n",
        parse_error: "error loading module 'kong.plugins.broken.schema':\n\
                      error loading module 'kong.plugins.broken.schema' from file \
                      '<LUA_PATH>/kong/plugins/broken/schema.lua':\n",
    },
    BrokenPlugin {
        name: "schema invalid",
        modules: &[
            ("handler", VALID_HANDLER),
            (
                "schema",
                "return { name = \"broken\", fields = { { config = { type = \"record\", fields = { \
                 { a = { type = \"strng\" } } } } } } }\n",
            ),
        ],
        refusal: "[<STRATEGY>] schema violation (fields.1: {\n  \
                  fields = {\n    \
                  {\n      \
                  type = \"expected one of: ",
        frames: "\"\n    }\n  }\n})\nstack traceback:\n\t[C]: in function 'assert'\n",
        parse_error: "[declarative] schema violation (fields.1: {\n  \
                      fields = {\n    \
                      {\n      \
                      type = \"expected one of: ",
    },
    BrokenPlugin {
        name: "no PRIORITY",
        modules: &[
            ("handler", "return { VERSION = \"1.0.0\" }\n"),
            ("schema", GOLDEN_SCHEMA),
        ],
        refusal: "Plugin \"broken\" cannot be loaded because its PRIORITY field is not a valid \
                  integer number, got: \"nil\".\n\n\
                  stack traceback:\n\
                  \t[C]: in function 'assert'\n",
        frames: "",
        parse_error: "error loading plugin schemas: on plugin 'broken': Plugin \"broken\" cannot \
                      be loaded because its PRIORITY field is not a valid integer number, got: \
                      \"nil\".\n\n\n  \
                      Run with",
    },
    BrokenPlugin {
        name: "no VERSION",
        modules: &[
            ("handler", "return { PRIORITY = 10 }\n"),
            ("schema", GOLDEN_SCHEMA),
        ],
        refusal: "Plugin \"broken\" cannot be loaded because its VERSION field does not follow the \
                  \"x.y.z\" format, got: \"nil\".\n\n",
        frames: "",
        parse_error: "error loading plugin schemas: on plugin 'broken': Plugin \"broken\" cannot \
                      be loaded because its VERSION field does not follow the \"x.y.z\" format, \
                      got: \"nil\".\n",
    },
    BrokenPlugin {
        name: "handler returns nothing",
        modules: &[
            (
                "handler",
                "local H = { PRIORITY = 10, VERSION = \"1.0.0\" }\n",
            ),
            ("schema", GOLDEN_SCHEMA),
        ],
        refusal: "<KONG_LUA>/kong/db/dao/plugins.lua:331: attempt to index local 'handler' (a \
                  boolean value)\n\
                  stack traceback:\n\
                  \t<KONG_LUA>/kong/db/dao/plugins.lua:331: in function 'load_plugin_schemas'\n",
        frames: "",
        parse_error: "attempt to index local 'handler' (a boolean value)\n",
    },
    BrokenPlugin {
        name: "daos invalid",
        modules: &[
            ("handler", VALID_HANDLER),
            ("schema", GOLDEN_SCHEMA),
            (
                "daos",
                "return { { name = \"broken_things\", primary_key = { \"id\" }, fields = { { id = \
                 { type = \"strng\" } } } } }\n",
            ),
        ],
        refusal: "schema of custom plugin entity 'broken.broken_things' is invalid: [<STRATEGY>] \
                  schema violation (fields.1: {\n  \
                  type = \"expected one of: ",
        frames: "\"\n})\nstack traceback:\n",
        parse_error: "",
    },
];

/// Frames of Kong's init that end every traceback.
const INIT_FRAMES: &str = "\t<KONG_LUA>/kong/init.lua:708: in function 'init'\n\
    \tinit_by_lua(nginx-kong.conf:44):3: in main chunk\n";

impl BrokenPlugin {
    /// The expected start of the error. Kong adds its own position unless the error has one.
    fn refusal(&self, strategy: &str) -> String {
        let head = if self.refusal.starts_with("<KONG_LUA>") {
            ""
        } else {
            LOAD_ERROR_PREFIX
        };
        format!("{head}{}", self.refusal).replace("<STRATEGY>", strategy)
    }

    /// Asserts that `text` has this plugin's error right after `before`, with its traceback.
    fn assert_reported_in(&self, text: &str, before: &str, strategy: &str) {
        let expected = format!("{before}{}", self.refusal(strategy));
        assert!(
            text.contains(&expected),
            "{}: no\n{expected}\nin\n{text}",
            self.name
        );
        assert!(
            text.contains(self.frames),
            "{}: no\n{}\nin\n{text}",
            self.name,
            self.frames
        );
        assert!(
            text.contains(INIT_FRAMES),
            "{}: no\n{INIT_FRAMES}\nin\n{text}",
            self.name
        );
    }
}

/// Tries a reload with each broken plugin. `strategy` is the value of the node's `database`.
fn assert_each_reload_is_refused(node: &Node, strategy: &str) {
    for broken in BROKEN_PLUGINS {
        node.set_conf("plugins", "bundled,golden,broken");
        node.write_plugin("broken", broken.modules);
        if broken.modules.is_empty() {
            std::fs::remove_dir(node.lua_dir().join("kong/plugins/broken")).unwrap();
        }

        // Neither of these commands loads plugins.
        let check = node.kong("check <CONF>");
        assert_eq!(check.code, 0, "{}", broken.name);
        assert_eq!(
            check.stdout, "configuration at <CONF> is valid\n",
            "{}",
            broken.name
        );
        let prepare = node.kong("prepare -c <CONF> -p <PREFIX>");
        assert_eq!(prepare.code, 0, "{}", broken.name);
        assert_eq!(prepare.stdout, "", "{}", broken.name);
        assert_eq!(prepare.stderr, "", "{}", broken.name);

        let log = node.reload_expecting_refusal();
        assert!(log.contains("signal 1 (SIGHUP) received from "), "{log}");
        assert!(log.contains("[notice] "), "{log}");
        assert!(log.contains(": reconfiguring\n"), "{log}");
        broken.assert_reported_in(&log, "init_by_lua error: ", strategy);

        // The old workers keep serving, without the plugin, and the node is not ready.
        assert_eq!(
            node.proxy("/a").status,
            200,
            "{}: the old workers serve",
            broken.name
        );
        assert_eq!(node.readiness().status, 503, "{}", broken.name);
        let root = node.get("/").json();
        assert!(root["pids"].get("workers").is_none(), "{root}");
        assert_eq!(root["pids"]["master"], node.master_pid().unwrap(), "{root}");
        assert!(
            root["plugins"]["available_on_server"]
                .get("broken")
                .is_none()
        );
        let schema = node.get("/schemas/plugins/broken");
        assert_eq!(schema.status, 404);
        assert_eq!(schema.body, r#"{"message":"No plugin named 'broken'"}"#);

        // With a correct list, a successful reload repairs everything.
        node.set_conf("plugins", "bundled,golden");
        node.reload_and_wait();
        assert_eq!(
            node.get("/").json()["pids"]["workers"]
                .as_array()
                .unwrap()
                .len(),
            2,
            "{}",
            broken.name
        );
    }
}

#[test]
fn a_reload_of_any_broken_plugin_is_refused_on_a_node_without_a_database() {
    assert_each_reload_is_refused(&Node::dbless(), "off");
}

#[test]
fn a_reload_of_any_broken_plugin_is_refused_on_a_database() {
    let database = tempfile::tempdir().unwrap();
    assert_each_reload_is_refused(&Node::database(database.path()), "postgres");
}

#[test]
fn restart_and_start_with_a_broken_plugin_leave_the_node_down() {
    let node = Node::dbless();
    for broken in BROKEN_PLUGINS {
        node.set_conf("plugins", "bundled,golden,broken");
        node.write_plugin("broken", broken.modules);
        let restart = node.kong("restart -c <CONF> -p <PREFIX>");
        assert_eq!(restart.code, 1, "{}", broken.name);
        assert_eq!(restart.stdout, "Kong stopped\n", "{}", broken.name);
        broken.assert_reported_in(
            &restart.stderr,
            "Error: <KONG_LUA>/kong/cmd/start.lua:99: nginx: [error] init_by_lua error: ",
            "off",
        );
        assert!(restart.stderr.ends_with(&format!(
            "{INIT_FRAMES}\n\n  Run with --v (verbose) or --vv (debug) for more details\n"
        )));
        assert_eq!(node.master_pid(), None, "{}", broken.name);
        assert_eq!(
            node.proxy("/a").status,
            NO_ANSWER,
            "{}: nobody listens",
            broken.name
        );

        let start = node.kong("start -c <CONF>");
        assert_eq!(start.code, 1, "{}", broken.name);
        assert_eq!(start.stdout, "", "{}", broken.name);
        broken.assert_reported_in(&start.stderr, "init_by_lua error: ", "off");
        assert_eq!(node.kong("prepare -c <CONF>").code, 0, "{}", broken.name);

        node.set_conf("plugins", "bundled,golden");
        node.start();
    }
}

const PARSE_IN_SCRATCH: &str = "config parse <TMP>/config.yml -c <CONF> -p <TMP>/scratch";

#[test]
fn config_parse_in_a_scratch_prefix_refuses_what_does_not_load() {
    let node = Node::new(&Datastore::Declarative(EMPTY_CONFIG));
    node.set_conf("plugins", "bundled,golden,broken");
    for broken in BROKEN_PLUGINS {
        node.write_plugin("broken", broken.modules);
        let _ = std::fs::remove_dir_all(node.path("scratch"));
        let output = node.kong(PARSE_IN_SCRATCH);
        assert_eq!(output.code, 1, "{}: {output:?}", broken.name);
        assert!(
            output
                .stderr
                .starts_with(&format!("Error: {}", broken.parse_error)),
            "{}: {}",
            broken.name,
            output.stderr
        );
        assert!(
            output
                .stderr
                .ends_with("  Run with --v (verbose) or --vv (debug) for more details\n"),
            "{}",
            output.stderr
        );
        assert_eq!(
            output.stdout,
            "prefix directory <TMP>/scratch not found, trying to create it\n"
        );
        assert!(!node.path("scratch/.kong_env").exists());

        // A start in a scratch prefix gives the real error.
        let _ = std::fs::remove_dir_all(node.path("boot"));
        let boot = node.kong("start -c <CONF> -p <TMP>/boot");
        assert_eq!(boot.code, 1, "{}", broken.name);
        broken.assert_reported_in(&boot.stderr, "nginx: [error] init_by_lua error: ", "off");
    }

    // A valid plugin passes.
    node.write_handler("broken", VALID_HANDLER);
    let output = node.kong(PARSE_IN_SCRATCH);
    assert_eq!(output.code, 0);
    assert_eq!(output.stdout, "parse successful\n");
    assert_eq!(output.stderr, "");
}

#[test]
fn names_in_the_list_are_used_verbatim() {
    let node = Node::new(&Datastore::Declarative(EMPTY_CONFIG));
    for (value, message) in [
        (
            "bundled,,golden",
            "on plugin '':  plugin is enabled but not installed;\nno plugin found\nstack",
        ),
        (
            "bundled golden",
            "on plugin 'bundled golden': bundled golden plugin is enabled but not installed;\n",
        ),
        (
            r#""bundled","golden""#,
            "on plugin '\"bundled\"': \"bundled\" plugin is enabled but not installed;\n\
             no plugin found; on plugin '\"golden\"': \"golden\" plugin is enabled but not \
             installed;\n\
             no plugin found\n",
        ),
    ] {
        node.set_conf("plugins", value);
        assert_eq!(node.kong("check <CONF>").code, 0);
        let output = node.kong("start -c <CONF>");
        assert_eq!(output.code, 1, "{value}: {}", output.stderr);
        assert!(
            output.stderr.contains(message),
            "{value}: {}",
            output.stderr
        );
    }

    // Only spaces around a name and repetitions are harmless.
    for (value, loaded) in [
        (" golden , key-auth ", vec!["golden", "key-auth"]),
        ("golden,golden", vec!["golden"]),
    ] {
        node.set_conf("plugins", value);
        node.start();
        assert_eq!(
            node.get("/plugins/enabled").json()["enabled_plugins"],
            serde_json::json!(loaded)
        );
        assert_eq!(node.kong("quit -p <PREFIX>").code, 0);
    }
}

#[test]
fn a_version_with_a_suffix_is_cleaned_and_a_foreign_name_in_the_schema_is_ignored() {
    let node = Node::dbless();
    node.write_plugin(
        "broken",
        &[
            (
                "handler",
                "return { PRIORITY = 10, VERSION = \"1.0-beta\" }\n",
            ),
            ("schema", "return { name = \"other\", fields = {} }\n"),
        ],
    );
    node.set_conf("plugins", "bundled,golden,broken");
    node.reload_and_wait();
    let available = node.get("/").json()["plugins"]["available_on_server"]["broken"].clone();
    assert_eq!(
        available,
        serde_json::json!({"version": "1.0", "priority": 10})
    );
}
