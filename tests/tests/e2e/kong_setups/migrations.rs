//! Database migrations of plugins, beside excused nodes and Kong's own migrations.
//!
//! A migration may have a second part (`teardown`), which `kong migrations finish` runs. kctl runs
//! it only when no node needs the former tables, and never runs a migration outside its plan.
//!
//! An operation continues without an *excused* node, which catches up later.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::kong_nodes::{restart_with_settings, run_kong};
use kctl_tests::plugins::{broken_init_worker, with_migrations};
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
    until("kong-2 to catch up", || {
        let version = cluster.loaded_version(&cluster.node("kong-2"), "tabled")?;
        (version == "2.0.0").then_some(())
    });
    // The second part would wait for ten minutes, but the next migration needs it.
    cluster.install(&release("tabled", 3)).ok();
    let migration_list = kong_migrations(&cluster, "list");
    assert!(
        migration_list.contains("tabled: 000_base, 001_drops, 002_more\n"),
        "{migration_list}"
    );
}

#[track_caller]
fn assert_says(output: &KctlOutput, words: &str) {
    assert!(
        output.stdout.contains(words) || output.stderr.contains(words),
        "{words}: {output:?}"
    );
}

fn undo(cluster: &Cluster, flags: &[&str]) -> KctlOutput {
    cluster.undo_release("tabled", flags)
}

/// Waits until no agent has a `kong migrations finish` ahead, and returns the problems that remain.
fn wait_for_settled_problems(cluster: &Cluster) -> String {
    until("the agents to settle their migrations", || {
        let status = cluster.try_json(&["status"])?;
        let is_settled = !status.to_string().contains("MIGRATIONS_UNFINISHED");
        is_settled.then(|| status["attention"].to_string())
    })
}

#[test]
fn migrations_outlive_a_rollback_and_a_finished_teardown_bars_the_way_back() {
    let cluster = Cluster::start(1, 1);
    let root = cluster.temp();
    let node = cluster.node("kong-1");
    let first = with_migrations(root, "tabled", "1.0.0", &MIGRATIONS[..1]);
    cluster.install(&first).ok();

    // The release fails only after its migration has run.
    let failing = with_migrations(root, "tabled", "2.0.0", &MIGRATIONS[..2]);
    let handler = "kong/plugins/tabled/handler.lua";
    let broken = broken_init_worker(root, "tabled", "2.0.0");
    fs::copy(broken.join(handler), failing.join(handler)).unwrap();
    let output = cluster.install_with(&failing, &["--no-lint", "--preflight", "parse"]);
    assert_says(&output, "stay in the database: 001_drops");
    assert!(!output.stderr.contains("everything is as"), "{output:?}");
    assert!(wait_for_settled_problems(&cluster).contains("TEARDOWN_PENDING"));

    let changed = with_migrations(root, "tabled", "2.0.1", &MIGRATIONS[..2]);
    let file = changed.join("kong/plugins/tabled/migrations/001_drops.lua");
    let source = fs::read_to_string(&file).unwrap();
    fs::write(&file, source.replace("UUID", "TEXT")).unwrap();
    let warning = "001_drops of tabled 2.0.1 differs";
    assert_says(&cluster.install_with(&changed, &["--dry-run"]), warning);
    assert_says(&cluster.install(&changed), warning);
    assert!(!wait_for_settled_problems(&cluster).contains("TEARDOWN_PENDING"));
    // The teardown waits, so the way back is open until the next migration.
    undo(&cluster, &["--dry-run"]).ok();
    let third = with_migrations(root, "tabled", "3.0.0", &MIGRATIONS);
    cluster.install(&third).ok();
    let undo = |cluster: &Cluster, flags: &[&str]| {
        cluster.install_with(&first, &[&["--allow-downgrade"], flags].concat())
    };

    let reloads = cluster.sighup_count(&node);
    let code = "MIGRATION_IRREVERSIBLE";
    undo(&cluster, &["--dry-run"]).fails_with(code);
    undo(&cluster, &[]).fails_with(code);
    let other = with_migrations(root, "other", "1.0.0", &MIGRATIONS[..1]);
    cluster
        .install_with(&first, &[other.to_str().unwrap(), "--allow-downgrade"])
        .fails_with(code);
    assert_eq!(cluster.sighup_count(&node), reloads);

    let forced = undo(&cluster, &["--force-migrations"]);
    assert_says(&forced, "are not reverted: 001_drops");
    forced.ok();

    cluster.remove("tabled").ok();
    cluster.install(&first).fails_with(code);
    assert_says(&cluster.install_with(&changed, &["--dry-run"]), warning);
}

#[test]
fn an_undo_before_the_teardown_needs_no_force_and_leaves_it_pending() {
    let cluster = Cluster::start(1, 2);
    let first = with_migrations(cluster.temp(), "tabled", "1.0.0", &MIGRATIONS[..1]);
    let second = with_migrations(cluster.temp(), "tabled", "2.0.0", &MIGRATIONS[..2]);
    cluster.install(&first).ok();
    cluster.kctl(&["node", "hold", "kong-2", "-m", "away"]).ok();
    let upgrade = cluster.install_with(&second, &["--detach"]).ok();
    let id = upgrade.trim();
    cluster
        .kctl(&["operation", "excuse", id, "--node", "kong-2", "-m", "away"])
        .ok();
    assert_eq!(cluster.wait_until_ended(id)["phase"], "Succeeded");

    let plan = until("kong-1 to report the waiting teardown", || {
        let output = undo(&cluster, &["--dry-run"]);
        (output.code == 0).then_some(output)
    });
    assert_says(&plan, "001_drops of 2.0.0 (its teardown stays pending)");
    let started = undo(&cluster, &["--detach"]).ok();
    until("the undo to begin", || {
        cluster.try_json(&["operation", "status", started.trim()])
    });
    cluster.kctl(&["node", "unhold", "kong-2"]).ok();
    assert_eq!(
        cluster.wait_until_ended(started.trim())["phase"],
        "Succeeded"
    );
    assert!(wait_for_settled_problems(&cluster).contains("TEARDOWN_PENDING"));

    // Kong lists the migration only with a release that has it, and runs no new one past it.
    let third = with_migrations(cluster.temp(), "tabled", "3.0.0", &MIGRATIONS);
    cluster.install(&third).fails_with("MIGRATIONS_UNFINISHED");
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
