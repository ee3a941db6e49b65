//! Plugins with migrations.

use crate::node::{GOLDEN_HANDLER, GOLDEN_SCHEMA, Node};

const FIRST: &str = r#"return { postgres = { up = [[ CREATE TABLE IF NOT EXISTS "migr_things" ("id" UUID PRIMARY KEY); ]] } }"#;
const WITH_TEARDOWN: &str = r#"return { postgres = {
  up = [[ ALTER TABLE "migr_things" ADD COLUMN "size" INTEGER; ]],
  teardown = function(connector) assert(connector:query("UPDATE migr_things SET size = 0")) end,
} }"#;

/// Lists the plugin with these migrations; Kong finds a list named `init.lua` by the second pattern.
fn bring(node: &Node, names: &str, migrations: &[(&str, &str)]) {
    let lua = node.lua();
    node.set(
        "lua_package_path",
        &format!("{0}/?.lua;{0}/?/init.lua;;", lua.display()),
    );
    node.set("plugins", "bundled,golden");
    let list = format!("return {{ {names} }}");
    let mut modules = vec![
        ("handler", GOLDEN_HANDLER),
        ("schema", GOLDEN_SCHEMA),
        ("migrations/init", list.as_str()),
    ];
    modules.extend(migrations);
    node.plugin("golden", &modules);
}

#[test]
fn a_node_keeps_its_configuration_until_new_migrations_have_run() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    node.set("plugins", "bundled");
    node.reload_through();
    assert_eq!(node.kong("migrations list -c <CONF>").code, 0);

    bring(
        &node,
        r#""000_base_golden""#,
        &[("migrations/000_base_golden", FIRST)],
    );
    let listed = node.kong("migrations list -c <CONF>");
    assert_eq!(listed.code, 5, "{listed:?}");
    assert!(
        listed
            .out
            .contains("New migrations available:\ngolden: 000_base_golden\n"),
        "{listed:?}"
    );
    let log = node.reload_refused();
    assert!(
        log.contains("New migrations available; run 'kong migrations up' to proceed"),
        "{log}"
    );
    assert!(!node.enabled("golden"));

    let up = node.kong("migrations up -c <CONF>");
    assert_eq!(up.code, 0, "{up:?}");
    assert!(
        up.out
            .contains("golden migrated up to: 000_base_golden (executed)"),
        "{up:?}"
    );
    node.reload_through();
    assert!(node.enabled("golden"));
}

#[test]
fn a_migration_with_a_teardown_waits_to_be_finished() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::database(directory.path());
    bring(
        &node,
        r#""000_base_golden", "001_size""#,
        &[
            ("migrations/000_base_golden", FIRST),
            ("migrations/001_size", WITH_TEARDOWN),
        ],
    );
    assert_eq!(node.kong("migrations up -c <CONF>").code, 0);
    let pending = node.kong("migrations list -c <CONF>");
    assert_eq!(pending.code, 4, "{pending:?}");
    assert!(
        pending
            .out
            .contains("Pending migrations:\ngolden: 001_size\n"),
        "{pending:?}"
    );
    node.reload_through();
    assert!(node.enabled("golden"), "pending migrations stop no node");

    assert_eq!(node.kong("migrations finish -c <CONF>").code, 0);
    assert_eq!(node.kong("migrations list -c <CONF>").code, 0);
}
