//! Plugins that do not load: they are rejected before any change, or rolled back.
//!
//! `node` is one Kong, and `node.gateway()` is the agent's adapter to it. `enact(kong, to, from)`
//! changes its plugins: it edits kong.conf, applies and verifies the change, and rolls back on
//! failure. A preflight tests plugins without touching the running Kong.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};

use kctl_protocol::codes::Code;
use kctl_protocol::spec::StepWord;
use kctl_reconcile::gateway::{EnactError, PluginListChanges as _, Preflight, Runtime as _};
use kctl_tests::single_node::{Node, SCHEMA, handler};
use kctl_tests::until;
use serde_json::Value;

use super::parse_preflight;
use crate::fixtures::adapter::{WithAdapter as _, enact, expect_rolled_back, without};

#[tokio::test]
async fn plugins_that_do_not_load_are_rejected_before_any_change() {
    struct Case<'a> {
        code: &'a str,
        /// A part of the failure's message.
        expected_text: &'a str,
        /// The name and content of each file of the plugin.
        files: Vec<(&'a str, &'a str)>,
    }

    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let good = node.write_plugin("hello", "1.0.0", "");
    enact(&kong, &good, &without("hello")).await.unwrap();
    let footprint = node.footprint();
    let bad_priority = "return { PRIORITY = \"high\", VERSION = \"1.0.0\" }";
    let bad_version = "return { PRIORITY = 1, VERSION = \"1.2.3.4\" }";
    let bad_schema =
        "return { name = \"NAME\", fields = { { config = { type = \"nonsense\" } } } }";
    let valid_handler = handler("1.0.0", "");

    let cases = [
        Case {
            code: "PLUGIN_SYNTAX_ERROR",
            expected_text: "expected near",
            files: vec![
                ("handler.lua", "local H = {\nfunction"),
                ("schema.lua", SCHEMA),
            ],
        },
        Case {
            code: "NO_SCHEMA",
            expected_text: "no configuration schema found for plugin: bad",
            files: vec![("handler.lua", valid_handler.as_str())],
        },
        Case {
            code: "NO_HANDLER",
            expected_text: "bad plugin is enabled but not installed",
            files: vec![("schema.lua", SCHEMA)],
        },
        Case {
            code: "NO_HANDLER",
            expected_text: "bad plugin is enabled but not installed",
            files: vec![],
        },
        Case {
            code: "MISSING_DEPENDENCY",
            expected_text: "module 'no.such.module' not found",
            files: vec![
                ("handler.lua", "require \"no.such.module\""),
                ("schema.lua", SCHEMA),
            ],
        },
        Case {
            code: "BAD_PRIORITY",
            expected_text: "PRIORITY field is not a valid integer",
            files: vec![("handler.lua", bad_priority), ("schema.lua", SCHEMA)],
        },
        Case {
            code: "BAD_VERSION",
            expected_text: "VERSION field does not follow",
            files: vec![("handler.lua", bad_version), ("schema.lua", SCHEMA)],
        },
        Case {
            code: "BAD_SCHEMA",
            expected_text: "schema",
            files: vec![
                ("handler.lua", valid_handler.as_str()),
                ("schema.lua", bad_schema),
            ],
        },
        Case {
            code: "PREFLIGHT_FAILED",
            expected_text: "attempt to index",
            files: vec![("handler.lua", "local x = 1"), ("schema.lua", SCHEMA)],
        },
        Case {
            code: "BAD_PRIORITY",
            expected_text: "got: \"nil\"",
            files: vec![
                ("handler.lua", "return { VERSION = \"1.0.0\" }"),
                ("schema.lua", SCHEMA),
            ],
        },
        Case {
            code: "BAD_VERSION",
            expected_text: "got: \"nil\"",
            files: vec![
                ("handler.lua", "return { PRIORITY = 1 }"),
                ("schema.lua", SCHEMA),
            ],
        },
        Case {
            code: "PREFLIGHT_FAILED",
            expected_text: "thrown at load",
            files: vec![
                ("handler.lua", "error(\"thrown at load\")"),
                ("schema.lua", SCHEMA),
            ],
        },
        Case {
            code: "PLUGIN_SYNTAX_ERROR",
            expected_text: "schema.lua:1:",
            files: vec![
                ("handler.lua", valid_handler.as_str()),
                ("schema.lua", "return { name = "),
            ],
        },
        Case {
            code: "BAD_SCHEMA",
            expected_text: "non-array daos",
            files: vec![
                ("handler.lua", valid_handler.as_str()),
                ("schema.lua", SCHEMA),
                ("daos.lua", "return { things = { name = \"things\" } }"),
            ],
        },
    ];

    for Case {
        code,
        expected_text,
        files,
    } in cases
    {
        let mut wanted = node.write_plugin("hello", "1.0.0", "");
        let bad = node.write_link_dir(&[("bad", "1.0.0", &files)]);

        // Move the broken plugin into the link directory of the working one.
        let destination = wanted.link_dir.clone().unwrap().join("kong/plugins/bad");
        fs::rename(bad.link_dir.unwrap().join("kong/plugins/bad"), destination).unwrap();
        wanted.listed.extend(bad.listed);
        let failure = parse_preflight(&kong, &wanted).await.unwrap_err();
        assert_eq!(failure.code, Code::parse(code), "{failure}");
        assert!(failure.message.contains(expected_text), "{failure}");
        assert!(!failure.message.contains("stack traceback"), "{failure}");
        assert!(!failure.message.contains('\n'), "{failure}");
        assert_eq!(node.footprint(), footprint, "{code}");
    }
    assert_eq!(kong.prove_running(&good).await, Ok(()));
}

#[tokio::test]
async fn a_failure_after_the_reload_rolls_the_upgrade_back() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let good = node.write_plugin("hello", "1.0.0", "");
    enact(&kong, &good, &without("hello")).await.unwrap();
    let conf = node.read_conf();
    let ready = node.ready();

    // Parsing does not run `init_worker`, so only the reload shows the error.
    let broken_init_worker = node.write_plugin(
        "hello",
        "1.1.0",
        "function H:init_worker() error('boom in init_worker') end",
    );
    assert_eq!(parse_preflight(&kong, &broken_init_worker).await, Ok(()));

    let failure = expect_rolled_back(enact(&kong, &broken_init_worker, &good).await);
    assert_eq!(failure.code, Code::INIT_WORKER_FAILED, "{failure}");
    assert!(failure.message.contains("boom in init_worker"), "{failure}");
    assert_eq!(node.read_conf(), conf);
    assert_eq!(node.ready(), ready);
    assert_eq!(kong.prove_running(&good).await, Ok(()));

    // Nor does parsing load `api.lua`.
    let valid_handler = handler("1.2.0", "");
    let files = [
        ("handler.lua", valid_handler.as_str()),
        ("schema.lua", SCHEMA),
        ("api.lua", "error('boom in api.lua')"),
    ];
    let broken_api = node.write_link_dir(&[("hello", "1.2.0", &files)]);
    assert_eq!(parse_preflight(&kong, &broken_api).await, Ok(()));

    let failure = expect_rolled_back(enact(&kong, &broken_api, &good).await);
    assert_eq!(failure.code, Code::ADMIN_API_BROKEN, "{failure}");
    assert!(failure.message.contains("boom in api.lua"), "{failure}");
    assert_eq!(node.read_conf(), conf);
    assert_eq!(node.ready(), ready);
    assert_eq!(kong.prove_running(&good).await, Ok(()));

    // An agent that is configured to start a scratch Kong finds both errors, even if it is only
    // asked to parse.
    let kong = node.gateway_with(Preflight::Boot);
    let failure = parse_preflight(&kong, &broken_init_worker)
        .await
        .unwrap_err();
    assert_eq!(failure.code, Code::INIT_WORKER_FAILED);
    let failure = parse_preflight(&kong, &broken_api).await.unwrap_err();
    assert_eq!(failure.code, Code::ADMIN_API_BROKEN);
    assert_eq!(parse_preflight(&kong, &good).await, Ok(()));
}

#[tokio::test]
async fn errors_of_the_workers_that_a_rollback_replaces_do_not_count_against_it() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let good = node.write_plugin("hello", "1.0.0", "");
    enact(&kong, &good, &without("hello")).await.unwrap();
    let broken = node.write_plugin(
        "hello",
        "1.1.0",
        "function H:init_worker() error('boom in init_worker') end",
    );

    // A worker that failed to initialize logs an error for each request. Send it a request just
    // before the second reload, which is the rollback. That error must not fail the rollback.
    let log = node.prefix().join("logs/error.log");
    let count_worker_errors = || {
        fs::read_to_string(&log)
            .unwrap()
            .matches("unsafe request processing")
            .count()
    };
    let reloads = AtomicUsize::new(0);
    let request_before_second_reload = |step| {
        if step == StepWord::Reloading && reloads.fetch_add(1, Ordering::Relaxed) == 1 {
            let before = count_worker_errors();
            until("a broken worker to answer", || {
                node.get("/").ok()?;
                (count_worker_errors() > before).then_some(())
            });
        }
    };
    let failure = expect_rolled_back(
        kong.enact(
            &broken,
            &good,
            &Default::default(),
            &request_before_second_reload,
        )
        .await,
    );
    assert_eq!(failure.code, Code::INIT_WORKER_FAILED);
    assert_eq!(reloads.into_inner(), 2);

    // Delete the agent's record that the rollback was verified, as if it had crashed before writing
    // it. A new agent then reads the log again, and must ignore that error too.
    let path = node.config().state_dir.join("kong.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    record["proof"] = Value::Null;
    fs::write(path, record.to_string()).unwrap();
    assert_eq!(node.gateway().prove_running(&good).await, Ok(()));
}

#[tokio::test]
async fn a_configuration_that_kong_rejects_is_rolled_back() {
    // Without a preflight the error only shows during the reload.
    let node = Node::started("");
    let kong = node.gateway();
    let conf = node.read_conf();
    let broken = node.write_link_dir(&[(
        "hello",
        "1.0.0",
        &[
            ("handler.lua", "local H = {\nfunction"),
            ("schema.lua", SCHEMA),
        ],
    )]);
    let no_plugin = without("hello");
    let ready = node.ready();
    let failure = expect_rolled_back(enact(&kong, &broken, &no_plugin).await);
    assert_eq!(failure.code, Code::PLUGIN_SYNTAX_ERROR, "{failure}");
    assert_eq!(node.read_conf(), conf);
    assert_eq!(node.ready(), ready);
    assert_eq!(kong.prove_running(&no_plugin).await, Ok(()));
}

#[tokio::test]
async fn a_node_that_was_already_broken_is_reported() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    // The plugin was listed by hand. It has no files and was never loaded.
    let conf = node
        .read_conf()
        .replace("plugins = bundled", "plugins = bundled,ghost");
    node.write_conf(&conf);
    let failure = parse_preflight(&kong, &node.write_plugin("hello", "1.0.0", ""))
        .await
        .unwrap_err();
    assert_eq!(failure.code, Code::NODE_ALREADY_BROKEN, "{failure}");
    assert!(
        failure
            .message
            .contains("ghost plugin is enabled but not installed"),
        "{failure}"
    );
    assert_eq!(node.read_conf(), conf);
}

#[tokio::test]
async fn a_plugin_that_ends_the_master_is_reported_and_kong_conf_is_restored() {
    let node = Node::started("");
    let kong = node.gateway();
    let original = node.read_conf();
    let wanted = node.write_link_dir(&[(
        "hello",
        "1.0.0",
        &[("handler.lua", "os.exit(0)"), ("schema.lua", SCHEMA)],
    )]);
    let failure = parse_preflight(&kong, &wanted).await.unwrap_err();
    assert_eq!(failure.code, Code::PREFLIGHT_FAILED, "{failure}");

    // Without a preflight the plugin ends the running master.
    let no_plugin = without("hello");
    match enact(&kong, &wanted, &no_plugin).await {
        Err(EnactError::RollbackPending(failure)) => {
            assert_eq!(failure.code, Code::KONG_DOWN, "{failure}")
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(node.read_conf(), original);
    assert_eq!(
        kong.roll_back(&no_plugin, &|_| {}).await.unwrap_err().code,
        Code::KONG_DOWN
    );
    until("the old workers to be gone", || {
        node.kill_workers();
        node.get("/").is_err().then_some(())
    });

    // Kong takes a zombie master for a running one, so delete its pid file.
    fs::remove_file(node.prefix().join("pids/nginx.pid")).unwrap();
    node.start();
    assert_eq!(kong.roll_back(&no_plugin, &|_| {}).await, Ok(()));
}
