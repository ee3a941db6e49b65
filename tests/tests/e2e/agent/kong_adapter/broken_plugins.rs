//! Plugins that do not load: they are rejected before any change, or rolled back.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};

use kctl_node_agent::gateway::{Changes as _, EnactError, Preflight, Runtime as _};
use kctl_shared::codes::Code;
use kctl_shared::spec::StepWord;
use kctl_tests::until;
use serde_json::Value;

use super::NO_CONFIGS;
use crate::fixtures::node::{Node, SCHEMA, enact, handler, rolled_back, without};

#[tokio::test]
async fn plugins_that_do_not_load_are_rejected_before_any_change() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let good = node.plugin("hello", "1.0.0", "");
    enact(&kong, &good, &without("hello", None)).await.unwrap();
    let footprint = node.footprint();
    let priority = "return { PRIORITY = \"high\", VERSION = \"1.0.0\" }";
    let version = "return { PRIORITY = 1, VERSION = \"1.2.3.4\" }";
    let schema = "return { name = \"NAME\", fields = { { config = { type = \"nonsense\" } } } }";
    let fine = handler("1.0.0", "");
    for (code, words, files) in [
        (
            "PLUGIN_SYNTAX_ERROR",
            "expected near",
            vec![
                ("handler.lua", "local H = {\nfunction"),
                ("schema.lua", SCHEMA),
            ],
        ),
        (
            "NO_SCHEMA",
            "no configuration schema found for plugin: bad",
            vec![("handler.lua", fine.as_str())],
        ),
        (
            "NO_HANDLER",
            "bad plugin is enabled but not installed",
            vec![("schema.lua", SCHEMA)],
        ),
        (
            "NO_HANDLER",
            "bad plugin is enabled but not installed",
            vec![],
        ),
        (
            "MISSING_DEPENDENCY",
            "module 'no.such.module' not found",
            vec![
                ("handler.lua", "require \"no.such.module\""),
                ("schema.lua", SCHEMA),
            ],
        ),
        (
            "BAD_PRIORITY",
            "PRIORITY field is not a valid integer",
            vec![("handler.lua", priority), ("schema.lua", SCHEMA)],
        ),
        (
            "BAD_VERSION",
            "VERSION field does not follow",
            vec![("handler.lua", version), ("schema.lua", SCHEMA)],
        ),
        (
            "BAD_SCHEMA",
            "schema",
            vec![("handler.lua", fine.as_str()), ("schema.lua", schema)],
        ),
        (
            "PREFLIGHT_FAILED",
            "attempt to index",
            vec![("handler.lua", "local x = 1"), ("schema.lua", SCHEMA)],
        ),
        (
            "BAD_PRIORITY",
            "got: \"nil\"",
            vec![
                ("handler.lua", "return { VERSION = \"1.0.0\" }"),
                ("schema.lua", SCHEMA),
            ],
        ),
        (
            "BAD_VERSION",
            "got: \"nil\"",
            vec![
                ("handler.lua", "return { PRIORITY = 1 }"),
                ("schema.lua", SCHEMA),
            ],
        ),
        (
            "PREFLIGHT_FAILED",
            "thrown at load",
            vec![
                ("handler.lua", "error(\"thrown at load\")"),
                ("schema.lua", SCHEMA),
            ],
        ),
        (
            "PLUGIN_SYNTAX_ERROR",
            "schema.lua:1:",
            vec![
                ("handler.lua", fine.as_str()),
                ("schema.lua", "return { name = "),
            ],
        ),
        (
            "BAD_SCHEMA",
            "non-array daos",
            vec![
                ("handler.lua", fine.as_str()),
                ("schema.lua", SCHEMA),
                ("daos.lua", "return { things = { name = \"things\" } }"),
            ],
        ),
    ] {
        let mut wanted = node.link_dir(&[(
            "hello",
            "1.0.0",
            &[
                ("handler.lua", &handler("1.0.0", "")),
                ("schema.lua", SCHEMA),
            ],
        )]);
        let bad = node.link_dir(&[("bad", "1.0.0", &files)]);
        // Move the broken plugin into the link directory of the working one.
        let to = wanted.link_dir.clone().unwrap().join("kong/plugins/bad");
        fs::rename(bad.link_dir.unwrap().join("kong/plugins/bad"), to).unwrap();
        wanted.listed.extend(bad.listed);
        let failure = kong
            .preflight(&wanted, Preflight::Parse, NO_CONFIGS)
            .await
            .unwrap_err();
        assert_eq!(failure.code, Code::parse(code), "{failure}");
        assert!(failure.message.contains(words), "{failure}");
        assert!(!failure.message.contains("stack traceback"), "{failure}");
        assert!(!failure.message.contains('\n'), "{failure}");
        assert_eq!(node.footprint(), footprint, "{code}");
    }
    assert_eq!(node.ready().0, node.ready().0);
    assert_eq!(kong.proven(&good).await, Ok(()));
}

#[tokio::test]
async fn a_failure_after_the_reload_rolls_the_upgrade_back() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let good = node.plugin("hello", "1.0.0", "");
    enact(&kong, &good, &without("hello", None)).await.unwrap();
    let conf = node.read_conf();
    let ready = node.ready();

    let init = node.plugin(
        "hello",
        "1.1.0",
        "function H:init_worker() error('boom in init_worker') end",
    );
    assert_eq!(
        kong.preflight(&init, Preflight::Parse, NO_CONFIGS).await,
        Ok(())
    );
    let failure = rolled_back(enact(&kong, &init, &good).await);
    assert_eq!(failure.code, Code::INIT_WORKER_FAILED, "{failure}");
    assert!(failure.message.contains("boom in init_worker"), "{failure}");
    assert_eq!(
        (node.read_conf(), node.ready()),
        (conf.clone(), ready.clone())
    );
    assert_eq!(kong.proven(&good).await, Ok(()));

    let files = [
        ("handler.lua", handler("1.2.0", "")),
        ("schema.lua", SCHEMA.to_owned()),
        ("api.lua", "error('boom in api.lua')".into()),
    ];
    let files: Vec<(&str, &str)> = files
        .iter()
        .map(|(name, text)| (*name, text.as_str()))
        .collect();
    let api = node.link_dir(&[("hello", "1.2.0", &files)]);
    assert_eq!(
        kong.preflight(&api, Preflight::Parse, NO_CONFIGS).await,
        Ok(())
    );
    let failure = rolled_back(enact(&kong, &api, &good).await);
    assert_eq!(failure.code, Code::ADMIN_API_BROKEN, "{failure}");
    assert!(failure.message.contains("boom in api.lua"), "{failure}");
    assert_eq!((node.read_conf(), node.ready()), (conf, ready));
    assert_eq!(kong.proven(&good).await, Ok(()));

    // A preflight that starts a scratch Kong finds both errors.
    let kong = node.gateway_with(Preflight::Boot);
    assert_eq!(
        kong.preflight(&init, Preflight::Parse, NO_CONFIGS)
            .await
            .unwrap_err()
            .code,
        Code::INIT_WORKER_FAILED
    );
    assert_eq!(
        kong.preflight(&api, Preflight::Parse, NO_CONFIGS)
            .await
            .unwrap_err()
            .code,
        Code::ADMIN_API_BROKEN
    );
    assert_eq!(
        kong.preflight(&good, Preflight::Parse, NO_CONFIGS).await,
        Ok(())
    );
}

#[tokio::test]
async fn errors_of_the_workers_that_a_rollback_replaces_do_not_count_against_it() {
    let node = Node::started("plugins = bundled\n");
    let kong = node.gateway();
    let good = node.plugin("hello", "1.0.0", "");
    enact(&kong, &good, &without("hello", None)).await.unwrap();
    let broken = node.plugin(
        "hello",
        "1.1.0",
        "function H:init_worker() error('boom in init_worker') end",
    );

    // A worker that failed to initialize logs that again for each request. One arrives just before the second reload.
    let log = node.prefix().join("logs/error.log");
    let complaints = || {
        fs::read_to_string(&log)
            .unwrap()
            .matches("unsafe request processing")
            .count()
    };
    let reloads = AtomicUsize::new(0);
    let send_request = |step| {
        if step == StepWord::Reloading && reloads.fetch_add(1, Ordering::Relaxed) == 1 {
            let before = complaints();
            until("a broken worker to answer", || {
                node.get("/").ok().filter(|_| complaints() > before)
            });
        }
    };
    let failure = rolled_back(
        kong.enact(&broken, &good, &Default::default(), &send_request)
            .await,
    );
    assert_eq!(
        (failure.code, reloads.into_inner()),
        (Code::INIT_WORKER_FAILED, 2)
    );

    // An agent that ended before it could record the proof reads the same log.
    let path = node.config().state_dir.join("kong.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    record["proof"] = Value::Null;
    fs::write(path, record.to_string()).unwrap();
    assert_eq!(node.gateway().proven(&good).await, Ok(()));
}

#[tokio::test]
async fn a_configuration_that_kong_rejects_is_rolled_back() {
    // Without a preflight the error only shows during the reload.
    let node = Node::started("");
    let kong = node.gateway();
    let conf = node.read_conf();
    let broken = node.link_dir(&[(
        "hello",
        "1.0.0",
        &[
            ("handler.lua", "local H = {\nfunction"),
            ("schema.lua", SCHEMA),
        ],
    )]);
    let before = without("hello", None);
    let ready = node.ready();
    let failure = rolled_back(enact(&kong, &broken, &before).await);
    assert_eq!(failure.code, Code::PLUGIN_SYNTAX_ERROR, "{failure}");
    assert_eq!((node.read_conf(), node.ready()), (conf, ready));
    assert_eq!(kong.proven(&before).await, Ok(()));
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
    let failure = kong
        .preflight(
            &node.plugin("hello", "1.0.0", ""),
            Preflight::Parse,
            NO_CONFIGS,
        )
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
    let wanted = node.link_dir(&[(
        "hello",
        "1.0.0",
        &[("handler.lua", "os.exit(0)"), ("schema.lua", SCHEMA)],
    )]);
    let failure = kong
        .preflight(&wanted, Preflight::Parse, NO_CONFIGS)
        .await
        .unwrap_err();
    assert_eq!(failure.code, Code::PREFLIGHT_FAILED, "{failure}");
    // Without a preflight the plugin ends the running master.
    let before = without("hello", None);
    match enact(&kong, &wanted, &before).await {
        Err(EnactError::RollbackPending(failure)) => {
            assert_eq!(failure.code, Code::KONG_DOWN, "{failure}")
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(node.read_conf(), original);
    assert_eq!(
        kong.roll_back(&before, &|_| {}).await.unwrap_err().code,
        Code::KONG_DOWN
    );
    until("the old workers to be gone", || {
        node.kill_workers();
        node.get("/").is_err().then_some(())
    });
    // Kong takes a zombie master for a running one, so delete its pid file.
    fs::remove_file(node.prefix().join("pids/nginx.pid")).unwrap();
    node.start();
    assert_eq!(kong.roll_back(&before, &|_| {}).await, Ok(()));
}
