//! Database migrations of plugins, beside excused nodes and Kong's own migrations.
//!
//! A migration may have a second part (`teardown`), which `kong migrations finish` runs. kctl runs
//! it only when no node needs the former tables, and never runs a migration outside its plan.
//!
//! An operation continues without an *excused* node, which catches up later.

use std::fs;

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::{restart_with_settings, run_kong};
use kctl_tests::plugins::with_migrations;
use kctl_tests::until;

/// Each migration's name, and whether it has a second part. Release N has the first N of them.
const MIGRATIONS: [(&str, bool); 3] = [
    ("000_base", false),
    ("001_drops", true),
    ("002_more", false),
];

fn kong_migrations(cluster: &Cluster, verb: &str) -> String {
    let node = cluster.node("kong-1");
    run_kong(&node, &["migrations", verb, "-c", &node.conf])
}

#[test]
fn an_excused_node_delays_the_second_part_but_not_other_plugins() {
    let cluster = Cluster::start(1, 2);
    let release = |name, migration_count: usize| {
        with_migrations(
            cluster.temp(),
            name,
            &format!("{migration_count}.0.0"),
            &MIGRATIONS[..migration_count],
        )
    };
    cluster.install(&release("tabled", 1)).ok();
    cluster.kctl(&["node", "hold", "kong-2", "-m", "away"]).ok();
    let install_excusing_kong_2 = |name, migration_count| {
        let path = release(name, migration_count);
        let output = cluster.install_with(&path, &["--detach"]);
        let id = output.stdout.trim();
        cluster
            .kctl(&["operation", "excuse", id, "--node", "kong-2", "-m", "away"])
            .ok();
        cluster.wait_until_ended(id)
    };

    // kong-2 still runs release 1, so the second part of release 2 stays pending. That blocks
    // release 3, but not another plugin.
    assert_eq!(install_excusing_kong_2("tabled", 2)["phase"], "Succeeded");
    assert_eq!(install_excusing_kong_2("other", 1)["phase"], "Succeeded");
    assert_eq!(
        install_excusing_kong_2("tabled", 3)["error"]["code"],
        "MIGRATIONS_UNFINISHED"
    );

    let migration_list = kong_migrations(&cluster, "list");
    assert!(
        migration_list.contains("Pending migrations:\ntabled: 001_drops"),
        "{migration_list}"
    );

    cluster.kctl(&["node", "unhold", "kong-2"]).ok();
    until("the second part to run", || {
        kong_migrations(&cluster, "list")
            .contains("tabled: 000_base, 001_drops\n")
            .then_some(())
    });
    assert_eq!(
        cluster
            .loaded_version(&cluster.node("kong-2"), "tabled")
            .as_deref(),
        Some("2.0.0")
    );
}

#[test]
fn migrations_of_kong_itself_are_named_and_never_run() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = cluster.node("kong-1");
    let newer_kong = cluster.temp().join("newer");
    restart_with_settings(
        &node,
        &[(
            "lua_package_path",
            &format!("{}/?.lua;;", newer_kong.display()),
        )],
    );

    // Add a core migration, as the package of a newer Kong would.
    let core = newer_kong.join("kong/db/migrations/core");
    fs::create_dir_all(&core).unwrap();
    fs::write(core.with_extension("lua"), "return { '999_next' }").unwrap();
    let step = "return { postgres = { up = 'SELECT 1;', teardown = function() return true end } }";
    fs::write(core.join("999_next.lua"), step).unwrap();

    let plugin = with_migrations(cluster.temp(), "tabled", "1.0.0", &MIGRATIONS[..2]);
    // kctl refuses until a person has run both parts of it.
    for verb in ["up", "finish"] {
        let before = kong_migrations(&cluster, "list");
        let output = cluster.install(&plugin);
        assert_ne!(output.code, 0, "{output:?}");
        assert!(output.stderr.contains("core (999_next)"), "{output:?}");
        assert!(
            output.stderr.contains(&format!("kong migrations {verb}")),
            "{output:?}"
        );
        assert!(!output.stderr.contains("Kong said"), "{output:?}");

        // The doctor does not run it either.
        let doctor = [
            "doctor",
            "--local",
            "--fix",
            "--migrations",
            "--conf",
            &node.conf,
        ];
        cluster.kctl(&[&doctor[..], &["--kong", &node.kong]].concat());
        assert_eq!(kong_migrations(&cluster, "list"), before);
        kong_migrations(&cluster, verb);
    }
    cluster.install(&plugin).ok();
}
