//! Kong loads a plugin only after `kong migrations up` has run its new migrations.

use crate::node::{GOLDEN_HANDLER, GOLDEN_SCHEMA, Node};

/// The exit codes with which `kong migrations list` reports pending and new migrations.
const EXIT_PENDING: i32 = 4;
const EXIT_NEW: i32 = 5;

const BASE_MIGRATION: &str = r#"return { postgres = { up = [[ CREATE TABLE IF NOT EXISTS "migr_things" ("id" UUID PRIMARY KEY); ]] } }"#;
const WITH_TEARDOWN: &str = r#"return { postgres = {
  up = [[ ALTER TABLE "migr_things" ADD COLUMN "size" INTEGER; ]],
  teardown = function(connector) assert(connector:query("UPDATE migr_things SET size = 0")) end,
} }"#;

/// Writes the test plugin `golden` with these migrations, and lists it in kong.conf. `names` is the
/// content of the Lua table in its `migrations/init.lua`.
fn add_plugin_with_migrations(node: &Node, names: &str, migrations: &[(&str, &str)]) {
    let lua = node.lua_dir();
    // Kong needs the second pattern to find `migrations/init.lua`.
    node.set_conf(
        "lua_package_path",
        &format!("{0}/?.lua;{0}/?/init.lua;;", lua.display()),
    );
    node.set_conf("plugins", "bundled,golden");
    let list = format!("return {{ {names} }}");
    let mut modules = vec![
        ("handler", GOLDEN_HANDLER),
        ("schema", GOLDEN_SCHEMA),
        ("migrations/init", list.as_str()),
    ];
    modules.extend(migrations);
    node.write_plugin("golden", &modules);
}

#[test]
fn a_node_keeps_its_configuration_until_new_migrations_have_run() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    node.set_conf("plugins", "bundled");
    node.reload_and_wait();
    assert_eq!(node.kong("migrations list -c <CONF>").code, 0);

    // A migration that has not run makes the master refuse the reload.
    add_plugin_with_migrations(
        &node,
        r#""000_base_golden""#,
        &[("migrations/000_base_golden", BASE_MIGRATION)],
    );
    let listed = node.kong("migrations list -c <CONF>");
    assert_eq!(listed.code, EXIT_NEW, "{listed:?}");
    assert!(
        listed
            .stdout
            .contains("New migrations available:\ngolden: 000_base_golden\n"),
        "{listed:?}"
    );
    let log = node.reload_expecting_refusal();
    assert!(
        log.contains("New migrations available; run 'kong migrations up' to proceed"),
        "{log}"
    );
    assert!(!node.has_loaded("golden"));

    // Once it has run, the plugin loads.
    let up = node.kong("migrations up -c <CONF>");
    assert_eq!(up.code, 0, "{up:?}");
    assert!(
        up.stdout
            .contains("golden migrated up to: 000_base_golden (executed)"),
        "{up:?}"
    );
    node.reload_and_wait();
    assert!(node.has_loaded("golden"));
}

#[test]
fn a_migration_with_a_teardown_waits_to_be_finished() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    add_plugin_with_migrations(
        &node,
        r#""000_base_golden", "001_size""#,
        &[
            ("migrations/000_base_golden", BASE_MIGRATION),
            ("migrations/001_size", WITH_TEARDOWN),
        ],
    );
    assert_eq!(node.kong("migrations up -c <CONF>").code, 0);
    let pending = node.kong("migrations list -c <CONF>");
    assert_eq!(pending.code, EXIT_PENDING, "{pending:?}");
    assert!(
        pending
            .stdout
            .contains("Pending migrations:\ngolden: 001_size\n"),
        "{pending:?}"
    );
    node.reload_and_wait();
    assert!(node.has_loaded("golden"), "pending migrations stop no node");

    assert_eq!(node.kong("migrations finish -c <CONF>").code, 0);
    assert_eq!(node.kong("migrations list -c <CONF>").code, 0);
}
